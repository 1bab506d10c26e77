use tonic::Status;

use super::*;
use crate::clock::now;

const SHARD: ShardId = ShardId { keyspace: 1, number: 3 };
const OTHER_SHARD: ShardId = ShardId { keyspace: 2, number: 3 };

fn proto_member(id: &str, address: &str) -> v1::Member {
    v1::Member { node_id: id.to_owned(), client_address: address.to_owned(), ..Default::default() }
}

fn status_response(id: &str, members: Vec<v1::Member>, partitions: u32) -> v1::NodeReport {
    let ring = Some(v1::RingSummary { partitions, ..Default::default() });
    v1::NodeReport { node_id: id.to_owned(), members, ring, ..Default::default() }
}

/// Returns the routing state for a cluster of three members. The first member is the seed node,
/// through which the other two were discovered.
fn three_node_routing_table(now: Instant) -> RoutingTable {
    let mut routing = RoutingTable::new(["10.0.0.1:1".to_owned()], RetryPolicy::UntilDeadline);
    let members = vec![
        proto_member("a", "10.0.0.1:1"),
        proto_member("b", "10.0.0.2:1"),
        proto_member("c", "10.0.0.3:1"),
    ];
    let view = status_response("a", members, 8);
    routing.update_members("10.0.0.1:1", &view, now);
    routing
}

#[test]
fn strict_client_uses_seed_nodes_in_order() {
    let now = now();
    let seeds = ["10.0.0.3:1", "10.0.0.1:1"].map(str::to_owned);
    let mut routing = RoutingTable::new(seeds, RetryPolicy::Strict);
    let members = vec![proto_member("a", "10.0.0.1:1"), proto_member("b", "10.0.0.2:1")];
    routing.update_members("10.0.0.3:1", &status_response("c", members, 8), now);
    assert_eq!(known_addresses(&routing), ["10.0.0.3:1", "10.0.0.1:1"]);
    for _ in 0..3 {
        assert_eq!(choose_address(&mut routing, None, now), "10.0.0.3:1");
    }
    routing.on_failure("10.0.0.3:1", None, &AttemptError::timed_out(), now);
    assert_eq!(choose_address(&mut routing, None, now), "10.0.0.1:1");
}

fn choose_address(routing: &mut RoutingTable, shard: Option<ShardId>, now: Instant) -> String {
    routing.choose_node(shard, RequestScope::Cluster, &BTreeMap::new(), now).unwrap().to_string()
}

fn known_addresses(routing: &RoutingTable) -> Vec<String> {
    routing.nodes.iter().map(|node| node.address.to_string()).collect()
}

fn no_leader_error(leader: Option<&str>) -> AttemptError {
    let error = AttemptError::from_status(&Status::unavailable("no leader"));
    let leader = leader.map(str::to_owned);
    AttemptError {
        error_code: "no_leader".to_owned(),
        outcome: Some(Outcome::NotAttempted),
        leader,
        ..error
    }
}

#[test]
fn nodes_are_chosen_round_robin() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    let mut chosen: Vec<String> = (0..3).map(|_| choose_address(&mut routing, None, now)).collect();
    let again: Vec<String> = (0..3).map(|_| choose_address(&mut routing, None, now)).collect();
    assert_eq!(chosen, again);
    chosen.sort();
    assert_eq!(chosen, ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"]);
}

#[test]
fn requests_go_to_leader_reported_by_id_or_address() {
    for leader in ["c", "10.0.0.3:1"] {
        let now = now();
        let mut routing = three_node_routing_table(now);
        routing.set_leader(SHARD, leader);
        let chosen: Vec<String> =
            (0..3).map(|_| choose_address(&mut routing, Some(SHARD), now)).collect();
        assert_eq!(chosen, ["10.0.0.3:1"; 3]);
        let others: Vec<String> =
            (0..3).map(|_| choose_address(&mut routing, Some(OTHER_SHARD), now)).collect();
        assert_ne!(others, ["10.0.0.3:1"; 3]);
    }
}

#[test]
fn rejection_updates_or_clears_cached_leader() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    routing.set_leader(SHARD, "c");
    routing.on_failure("10.0.0.3:1", Some(SHARD), &no_leader_error(Some("b")), now);
    assert_eq!(choose_address(&mut routing, Some(SHARD), now), "10.0.0.2:1");
    routing.on_failure("10.0.0.2:1", Some(SHARD), &no_leader_error(None), now);
    assert!(routing.cached_leader(SHARD).is_none());
}

#[test]
fn failed_condition_keeps_cached_leader() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    routing.set_leader(SHARD, "c");
    let failed = AttemptError { outcome: Some(Outcome::Failed), ..no_leader_error(None) };
    routing.on_failure("10.0.0.3:1", Some(SHARD), &failed, now);
    assert_eq!(choose_address(&mut routing, Some(SHARD), now), "10.0.0.3:1");
}

#[test]
fn reported_leader_is_added_to_known_nodes() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    routing.on_failure("10.0.0.1:1", Some(SHARD), &no_leader_error(Some("10.0.0.9:1")), now);
    assert_eq!(choose_address(&mut routing, Some(SHARD), now), "10.0.0.9:1");
    assert!(routing.needs_refresh(now + MIN_MEMBERS_AGE * 2));
    for unusable in ["0.0.0.0:1", "10.0.0.8:0", "ffff"] {
        routing.on_failure("10.0.0.1:1", Some(SHARD), &no_leader_error(Some(unusable)), now);
        assert_eq!(routing.node_count(), 4, "{unusable}");
    }
}

#[test]
fn overdue_node_gets_only_probes_until_it_responds() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    routing.set_leader(SHARD, "c");
    let threshold = Duration::from_millis(50);
    assert!(routing.on_overdue("10.0.0.3:1", LatencyClass::LocalRead, threshold, now));
    let share = |routing: &mut RoutingTable, shard, now| {
        (0..24).filter(|_| choose_address(routing, shard, now) == "10.0.0.3:1").count()
    };
    let later = now + Duration::from_secs(60);
    assert_eq!(share(&mut routing, None, later), 0);
    assert_eq!(share(&mut routing, Some(SHARD), later), 0);
    assert_eq!(routing.take_due_probes(later), [Arc::<str>::from("10.0.0.3:1")]);
    routing.on_response("10.0.0.3:1", None, later, later);
    assert_eq!(share(&mut routing, Some(SHARD), later), 24);
    assert!(share(&mut routing, None, later) <= 3);
    assert_eq!(share(&mut routing, None, later + Duration::from_secs(1)), 8);
}

/// Returns whether a request that is overdue on the first node is hedged.
fn is_hedged(routing: &mut RoutingTable, idempotency: Idempotency, now: Instant) -> bool {
    let address: Arc<str> = "10.0.0.1:1".into();
    let attempts = BTreeMap::new();
    routing.choose_hedge(&address, idempotency, RequestScope::Cluster, &attempts, now).is_some()
}

#[test]
fn write_is_hedged_only_away_from_a_suspended_node() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    assert!(is_hedged(&mut routing, Idempotency::ReadOnly, now));
    assert!(!is_hedged(&mut routing, Idempotency::Idempotent, now));
    fail_nodes(&mut routing, &["10.0.0.1:1"], now);
    assert!((0..100).all(|_| is_hedged(&mut routing, Idempotency::Idempotent, now)));
    assert!(routing.hedge_budget.thresholds_before_hedge() > 1, "every hedge is charged");
}

#[test]
fn hedge_needs_another_node_that_is_not_suspended() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    fail_nodes(&mut routing, &["10.0.0.2:1", "10.0.0.3:1"], now);
    assert!(!is_hedged(&mut routing, Idempotency::ReadOnly, now));
    fail_nodes(&mut routing, &["10.0.0.1:1"], now);
    assert!(!is_hedged(&mut routing, Idempotency::ReadOnly, now));
}

#[test]
fn node_that_responded_last_is_chosen_if_all_are_suspended() {
    let start = now();
    let later = start + Duration::from_secs(1);
    let mut routing = three_node_routing_table(start);
    routing.on_response("10.0.0.1:1", None, start, start);
    routing.on_response("10.0.0.2:1", None, later, later);
    fail_nodes(&mut routing, &["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"], later);
    assert_eq!(choose_four(&mut routing, RequestScope::Cluster, later), ["10.0.0.2:1"; 4]);
}

#[test]
fn strict_client_tries_a_suspended_node_before_it_repeats_another() {
    let now = now();
    let mut routing = RoutingTable::new(["a:1", "b:1"].map(str::to_owned), RetryPolicy::Strict);
    fail_nodes(&mut routing, &["a:1"], now);
    let attempts = BTreeMap::from([("b:1".into(), 1)]);
    let chosen = routing.choose_node(None, RequestScope::Cluster, &attempts, now);
    assert_eq!(chosen.as_deref(), Some("a:1"));
}

#[test]
fn node_is_chosen_even_if_all_are_suspended() {
    let now = now();
    let mut routing = RoutingTable::new(["a:1".to_owned()], RetryPolicy::UntilDeadline);
    routing.on_failure("a:1", None, &AttemptError::timed_out(), now);
    assert_eq!(choose_address(&mut routing, None, now), "a:1");
}

#[test]
fn untried_nodes_are_preferred() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    let attempts = BTreeMap::from([("10.0.0.1:1".into(), 1), ("10.0.0.2:1".into(), 2)]);
    for _ in 0..3 {
        let chosen = routing.choose_node(None, RequestScope::Cluster, &attempts, now);
        assert_eq!(chosen.as_deref(), Some("10.0.0.3:1"));
    }
}

#[test]
fn seed_nodes_survive_membership_changes() {
    let now = now();
    let mut routing = three_node_routing_table(now);
    let members = vec![proto_member("b", "10.0.0.7:1"), proto_member("d", "0.0.0.0:1")];
    let view = status_response("b", members, 8);
    routing.update_members("10.0.0.2:1", &view, now);
    assert_eq!(known_addresses(&routing), ["10.0.0.1:1", "10.0.0.7:1"]);
}

#[test]
fn seed_given_by_host_name_is_not_duplicated() {
    let now = now();
    let mut routing = RoutingTable::new(["one:1".to_owned()], RetryPolicy::UntilDeadline);
    let members = vec![proto_member("a", "10.0.0.1:1")];
    routing.update_members("one:1", &status_response("a", members, 8), now);
    assert_eq!(known_addresses(&routing), ["one:1"]);
}

#[test]
fn member_list_is_refreshed_when_stale() {
    let now = now();
    assert!(RoutingTable::new(["a:1".to_owned()], RetryPolicy::UntilDeadline).needs_refresh(now));
    let mut routing = three_node_routing_table(now);
    assert!(!routing.needs_refresh(now + MAX_MEMBERS_AGE));
    assert!(routing.needs_refresh(now + MAX_MEMBERS_AGE * 2));
    routing.on_failure("10.0.0.2:1", None, &AttemptError::timed_out(), now);
    assert!(!routing.needs_refresh(now));
    assert!(routing.needs_refresh(now + MIN_MEMBERS_AGE * 2));
}

#[test]
fn members_stay_unknown_if_status_response_has_no_ring() {
    let now = now();
    let mut routing = RoutingTable::new(["10.0.0.1:1".to_owned()], RetryPolicy::UntilDeadline);
    let view = status_response("a", Vec::new(), 0);
    routing.update_members("10.0.0.1:1", &view, now);
    assert!(!routing.has_members);
    assert!(routing.needs_refresh(now));
}

const EU_A: &str = "10.0.1.1:1";
const EU_B: &str = "10.0.1.2:1";
const US_A: &str = "10.0.2.1:1";
const US_B: &str = "10.0.2.2:1";

/// Returns two members in each of two regions. Each member's ID is its address.
fn members_in_two_regions() -> Vec<v1::Member> {
    let nodes = [(EU_A, "eu", "a"), (EU_B, "eu", "b"), (US_A, "us", "a"), (US_B, "us", "b")];
    let member = |(address, region, zone): (&str, &str, &str)| v1::Member {
        region: region.to_owned(),
        zone: zone.to_owned(),
        ..proto_member(address, address)
    };
    nodes.map(member).into()
}

/// Returns the routing state after the first seed node, which is in `eu`, has listed the members.
/// The other seed node is given by host name, so its region is unknown.
fn two_region_routing_table(locality: Locality, now: Instant) -> RoutingTable {
    let seeds = [EU_A, "somewhere:1"].map(str::to_owned);
    let mut routing = RoutingTable::new(seeds, RetryPolicy::UntilDeadline);
    routing.set_locality(locality);
    let first = choose_address(&mut routing, None, now);
    routing.update_members(&first, &status_response(&first, members_in_two_regions(), 8), now);
    routing
}

fn in_region(region: &str) -> Locality {
    Locality { region: Some(region.to_owned()), ..Locality::default() }
}

/// Returns the nodes that four consecutive requests go to, sorted by address.
fn choose_four(routing: &mut RoutingTable, scope: RequestScope, now: Instant) -> Vec<String> {
    let choose = |_| routing.choose_node(None, scope, &BTreeMap::new(), now);
    let mut chosen: Vec<String> = (0..4).filter_map(choose).map(|node| node.to_string()).collect();
    chosen.sort();
    chosen
}

fn fail_nodes(routing: &mut RoutingTable, addresses: &[&str], now: Instant) {
    for address in addresses {
        routing.on_failure(address, None, &AttemptError::timed_out(), now);
    }
}

#[test]
fn requests_are_spread_evenly_over_the_configured_region() {
    let now = now();
    let mut routing = two_region_routing_table(in_region("us"), now);
    for scope in [RequestScope::Region, RequestScope::Cluster] {
        assert_eq!(choose_four(&mut routing, scope, now), [US_A, US_A, US_B, US_B]);
    }
}

#[test]
fn zone_is_preferred_only_within_the_region() {
    let now = now();
    let locality = Locality { zone: Some("b".to_owned()), ..in_region("us") };
    let mut routing = two_region_routing_table(locality, now);
    assert_eq!(choose_four(&mut routing, RequestScope::Cluster, now), [US_B; 4]);
    fail_nodes(&mut routing, &[US_B], now);
    assert_eq!(choose_four(&mut routing, RequestScope::Cluster, now), [US_A; 4]);
}

#[test]
fn local_requests_leave_the_region_only_if_failover_is_allowed() {
    let now = now();
    for allows_region_failover in [false, true] {
        let locality = Locality { allows_region_failover, ..in_region("us") };
        let mut routing = two_region_routing_table(locality, now);
        fail_nodes(&mut routing, &[US_A, US_B, "somewhere:1"], now);
        let remote = [EU_A, EU_A, EU_B, EU_B];
        assert_eq!(choose_four(&mut routing, RequestScope::Cluster, now), remote);
        let expected = if allows_region_failover { remote } else { [US_A, US_A, US_B, US_B] };
        assert_eq!(choose_four(&mut routing, RequestScope::Region, now), expected);
    }
}

#[test]
fn region_of_first_seed_is_kept_while_it_has_members() {
    let now = now();
    let mut routing = two_region_routing_table(Locality::default(), now);
    routing.update_members(US_A, &status_response(US_A, members_in_two_regions(), 8), now);
    assert_eq!(choose_four(&mut routing, RequestScope::Region, now), [EU_A, EU_A, EU_B, EU_B]);
    let only_us = members_in_two_regions().split_off(2);
    routing.update_members(US_A, &status_response(US_A, only_us, 8), now);
    assert_eq!(routing.region(), Some("us"));
}

#[test]
fn member_list_is_refreshed_soon_while_the_region_has_no_node() {
    let now = now();
    let mut routing = two_region_routing_table(in_region("ap"), now);
    assert!(choose_four(&mut routing, RequestScope::Region, now).is_empty());
    assert!(routing.needs_refresh(now + MIN_MEMBERS_AGE * 2));
}

#[test]
fn local_request_has_no_node_until_one_is_known_to_be_in_the_region() {
    let now = now();
    let mut routing = RoutingTable::new([EU_A.to_owned()], RetryPolicy::UntilDeadline);
    routing.set_locality(in_region("eu"));
    assert!(choose_four(&mut routing, RequestScope::Region, now).is_empty());
    let mut routing = two_region_routing_table(in_region("ap"), now);
    assert!(choose_four(&mut routing, RequestScope::Region, now).is_empty());
}

#[test]
fn leader_in_another_region_is_contacted_directly() {
    let now = now();
    let mut routing = two_region_routing_table(in_region("eu"), now);
    routing.set_leader(SHARD, US_B);
    assert_eq!(choose_address(&mut routing, Some(SHARD), now), US_B);
}
