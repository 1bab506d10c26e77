//! Rights as a table, and changes of users, roles and tokens.

use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use super::*;
use crate::protocol::system::SystemRefusal;

const ORDERS: KeyspaceId = KeyspaceId(3);
const OTHERS: KeyspaceId = KeyspaceId(4);

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn grant(right: Right, keyspace: Option<KeyspaceId>, prefix: &str) -> Grant {
    Grant { right, keyspace, prefix: prefix.to_owned() }
}

fn new_user(name: &str, roles: &[&str]) -> AccessCommand {
    let name = name.to_owned();
    let grant = names(roles);
    AccessCommand::ChangeUser { name, create: true, grant, revoke: BTreeSet::new() }
}

fn new_role(name: &str, grants: impl IntoIterator<Item = Grant>) -> AccessCommand {
    let name = name.to_owned();
    let grant = grants.into_iter().collect();
    AccessCommand::ChangeRole { name, create: true, grant, revoke: BTreeSet::new() }
}

fn token(user: &str, expires_ms: Option<u64>, is_login: bool) -> Token {
    Token { user: user.to_owned(), created_ms: 100, expires_ms, is_login }
}

fn add_token(secret: &str, token: Token, for_login: Option<&str>) -> AccessCommand {
    let hash = Sha256::of(secret.as_bytes());
    let for_login = for_login.map(|secret| Sha256::of(secret.as_bytes()));
    AccessCommand::AddToken { hash, token, for_login }
}

/// Each command is a request of its own.
fn decided(commands: impl IntoIterator<Item = AccessCommand>) -> Access {
    let mut access = Access::default();
    for (request, command) in (1..).zip(commands) {
        access.apply(request, &command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    }
    access
}

fn refused(access: &mut Access, command: &AccessCommand) -> String {
    let before = access.clone();
    let refusal: SystemRefusal =
        access.apply(u64::MAX, command).expect_err(&format!("{command:?}"));
    assert_eq!(*access, before, "a refusal changes nothing");
    refusal.to_string()
}

fn shows(secret: &str) -> Caller {
    Caller { token: Some(Sha256::of(secret.as_bytes())), ..Caller::default() }
}

fn keys(keyspace: KeyspaceId, prefix: &str, reads: bool, writes: bool) -> Demand<'_> {
    Demand::Keys { keyspace, prefix: prefix.as_bytes(), reads, writes }
}

/// A user of each role, whose token is the user's name.
fn guarded() -> Access {
    let clerk = [grant(Right::Read, Some(ORDERS), ""), grant(Right::Write, Some(ORDERS), "desk:")];
    let users = ["admin", "operator", "observer", "reader", "writer", "clerk", "owner"];
    let roles =
        [new_role("clerk", clerk), new_role("owner", [grant(Right::Admin, Some(ORDERS), "")])];
    let made = users.iter().map(|name| new_user(name, &[name]));
    let tokens = users.iter().map(|name| add_token(name, token(name, None, false), None));
    decided(roles.into_iter().chain(made).chain(tokens).chain([AccessCommand::Enforce {}]))
}

#[test]
fn every_role_may_do_what_it_is_for() {
    let access = guarded();
    let everybody = ["admin", "operator", "observer", "reader", "writer", "clerk", "owner"];
    let cases: [(Demand<'_>, &[&str]); 12] = [
        (Demand::Known, &everybody),
        (Demand::Cluster(Right::Admin), &["admin"]),
        (Demand::Cluster(Right::Operate), &["admin", "operator"]),
        (Demand::Cluster(Right::Observe), &["admin", "operator", "observer"]),
        (Demand::Keyspace(ORDERS), &["admin", "owner"]),
        (Demand::Keyspace(OTHERS), &["admin"]),
        (keys(ORDERS, "desk:1", true, false), &["admin", "reader", "writer", "clerk", "owner"]),
        (keys(ORDERS, "desk:1", false, true), &["admin", "writer", "clerk", "owner"]),
        (keys(ORDERS, "desk:1", true, true), &["admin", "writer", "clerk", "owner"]),
        // A listing of everything is more than the part that a grant is for.
        (keys(ORDERS, "desk", false, true), &["admin", "writer", "owner"]),
        (keys(ORDERS, "till:1", false, true), &["admin", "writer", "owner"]),
        (keys(OTHERS, "desk:1", true, false), &["admin", "reader", "writer"]),
    ];
    for (demand, allowed) in cases {
        for user in everybody {
            let answer = access.check(Some(&shows(user)), demand, 100);
            let expected = allowed.contains(&user);
            assert_eq!(answer.is_ok(), expected, "{user} {demand:?}: {answer:?}");
        }
        for stranger in [None, Some(Caller::default()), Some(shows("nobody"))] {
            assert!(access.check(stranger.as_ref(), demand, 100).is_err(), "{demand:?}");
        }
        assert_eq!(access.check(Some(&Caller::node()), demand, 100), Ok(None));
    }
    let denied = access.check(Some(&shows("clerk")), keys(ORDERS, "till:1", false, true), 100);
    let told = "user clerk may not do this: it needs the right to write \"till:1\"";
    assert_eq!(denied.unwrap_err().to_string(), told);
}

#[test]
fn until_rights_are_checked_everybody_may_do_everything() {
    let access = decided([new_user("a", &[])]);
    let everything = Demand::Cluster(Right::Admin);
    for caller in [None, Some(shows("anything"))] {
        assert_eq!(access.check(caller.as_ref(), everything, 0), Ok(None));
    }
}

#[test]
fn a_certificate_names_its_user() {
    let access = guarded();
    let with = |names: &[&str]| Caller {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        ..Caller::default()
    };
    assert_eq!(access.identify(Some(&with(&["host", "reader"])), 0), Ok("reader"));
    assert_eq!(access.identify(Some(&with(&["host"])), 0), Err(Denial::NoToken));
    let both = Caller { token: shows("wrong").token, ..with(&["reader"]) };
    assert_eq!(access.identify(Some(&both), 0), Err(Denial::BadToken), "a token is meant");
}

#[test]
fn a_caller_is_a_node_as_long_as_its_certificate_is_that_of_one() {
    #[derive(Debug)]
    struct Member(AtomicBool);
    impl NodeCertificate for Member {
        fn node(&self) -> Option<String> {
            self.0.load(Ordering::Relaxed).then(String::new)
        }
    }
    let member = Arc::new(Member(AtomicBool::new(true)));
    let caller = Caller { certificate: Some(Arc::clone(&member) as _), ..Caller::default() };
    let may = || guarded().check(Some(&caller), Demand::Cluster(Right::Admin), 0).is_ok();
    assert!(may());
    member.0.store(false, Ordering::Relaxed);
    assert!(!may(), "it was removed");
}

#[test]
fn tokens_end_with_their_time_their_user_or_by_hand() {
    let mut access = guarded();
    access.apply(50, &add_token("short", token("reader", Some(200), false), None)).unwrap();
    assert_eq!(access.identify(Some(&shows("short")), 199), Ok("reader"));
    assert_eq!(access.identify(Some(&shows("short")), 200), Err(Denial::BadToken));
    access.apply(51, &AccessCommand::DropToken { hash: Sha256::of(b"clerk") }).unwrap();
    assert_eq!(access.identify(Some(&shows("clerk")), 0), Err(Denial::BadToken));
    access.apply(52, &AccessCommand::DropUser { name: "reader".to_owned() }).unwrap();
    assert_eq!(access.identify(Some(&shows("reader")), 0), Err(Denial::BadToken));
}

#[test]
fn a_node_denies_users_and_tokens_but_nobody_who_acts_as_a_node() {
    let mut access = guarded();
    access.apply(50, &add_token("other", token("clerk", None, false), None)).unwrap();
    let clerk = Denied::Token(Sha256::of(b"clerk"));
    let denied = BTreeSet::from([Denied::User("reader".to_owned()), clerk]);
    let named = Caller { names: ["reader".to_owned()].into(), ..Caller::default() };
    let node = Caller { is_process: true, ..shows("reader") };
    for (caller, is_served) in [
        (shows("reader"), false),
        (named, false),
        (node, true),
        (shows("clerk"), false),
        (shows("other"), true),
        (shows("writer"), true),
    ] {
        let user = access.check(Some(&caller), Demand::Known, 0).unwrap();
        let checked = Denied::check(&denied, Some(&caller), user);
        assert_eq!(checked.is_ok(), is_served, "{caller:?}: {checked:?}");
    }
}

#[test]
fn a_login_code_is_exchanged_once_and_good_for_nothing_else() {
    let mut access = Access::founded(Authorities::default());
    access.apply(0, &add_token("code", token("admin", Some(900), true), None)).unwrap();
    assert_eq!(access.identify(Some(&shows("code")), 100), Err(Denial::BadToken));
    let exchange = |secret| add_token(secret, token("admin", None, false), Some("code"));
    access.apply(1, &exchange("mine")).unwrap();
    // The request may be repeated.
    access.apply(1, &exchange("mine")).unwrap();
    assert_eq!(access.identify(Some(&shows("mine")), 100), Ok("admin"));
    assert!(refused(&mut access, &exchange("another")).contains("was used or has ended"));
}

#[test]
fn somebody_is_left_who_may_change_users() {
    let mut access = guarded();
    let told = "somebody must be left";
    let last = AccessCommand::DropUser { name: "admin".to_owned() };
    assert!(refused(&mut access, &last).contains(told));
    let name = "admin".to_owned();
    let revoke = names(&["admin"]);
    let less = AccessCommand::ChangeUser { name, create: false, grant: BTreeSet::new(), revoke };
    assert!(refused(&mut access, &less).contains(told));
    access.apply(60, &new_user("second", &["admin"])).unwrap();
    access.apply(61, &last).unwrap();
    let mut open = decided([new_user("a", &["reader"])]);
    assert!(refused(&mut open, &AccessCommand::Enforce {}).contains(told));
}

#[test]
fn what_is_wrong_is_named() {
    let mut access = guarded();
    let cases = [
        (new_user("Alice", &[]), "name is Alice: it must have 1 to 64 characters"),
        (new_user("", &[]), "name is empty"),
        (new_user("reader", &[]), "user \"reader\" exists already"),
        (new_user("a", &["none"]), "there is no role \"none\""),
        (new_role("reader", []), "it is built in"),
        (new_role("clerk", []), "role \"clerk\" exists already"),
        (new_role("a", [grant(Right::Operate, Some(ORDERS), "")]), "only read and write"),
        (new_role("a", [grant(Right::Admin, Some(ORDERS), "x")]), "only read and write"),
        (new_role("a", [grant(Right::Read, None, "x")]), "a prefix belongs to a keyspace"),
        (AccessCommand::DropRole { name: "admin".to_owned() }, "it is built in and stays"),
        (AccessCommand::DropRole { name: "none".to_owned() }, "there is no role \"none\""),
        (AccessCommand::DropUser { name: "none".to_owned() }, "there is no user \"none\""),
        (add_token("t", token("none", None, false), None), "there is no user \"none\""),
    ];
    for (command, told) in cases {
        let refusal = refused(&mut access, &command);
        assert!(refusal.contains(told), "{command:?}: {refusal}");
    }
}

#[test]
fn a_dropped_keyspace_and_a_dropped_role_leave_no_rights() {
    let mut access = guarded();
    let may = |access: &Access, user| {
        access.check(Some(&shows(user)), keys(ORDERS, "desk:1", true, false), 0).is_ok()
    };
    assert!(may(&access, "owner") && may(&access, "clerk"));
    access.apply(70, &AccessCommand::DropRole { name: "clerk".to_owned() }).unwrap();
    access.forget_keyspace(ORDERS);
    assert!(!may(&access, "owner") && !may(&access, "clerk") && may(&access, "reader"));
}

fn add_ticket(secret: &str, maker: &str) -> AccessCommand {
    let maker = maker.to_owned();
    let used_by = BTreeSet::new();
    let ticket = JoinTicket { expires_ms: 500, nodes: 2, used_by, maker };
    AccessCommand::AddJoinTicket { hash: Sha256::of(secret.as_bytes()), ticket }
}

fn use_ticket(secret: &str, node: u64, now_ms: u64) -> AccessCommand {
    let hash = Sha256::of(secret.as_bytes());
    let key = Sha256([7; 32]);
    AccessCommand::UseJoinTicket { hash, node: NodeId(node), now_ms, key }
}

#[test]
fn join_tickets_end_with_the_rights_of_their_makers_and_nodes_that_have_not_joined_with_them() {
    let makers =
        ["admin", "second", "reader", "", "node 0000000000000002", "node 0000000000000003"];
    let role = new_role("chief", [grant(Right::Admin, None, "")]);
    let users = [role, new_user("admin", &["admin"]), new_user("second", &["chief"])];
    let tickets = makers.iter().map(|maker| add_ticket(maker, maker));
    let uses = makers.iter().zip(10..).map(|(maker, node)| use_ticket(maker, node, 0));
    let reader = new_user("reader", &["reader"]);
    let mut access = decided(users.into_iter().chain([reader]).chain(tickets).chain(uses));
    // Node 11 is a member by now.
    let left = |access: &mut Access, all| {
        access.end_tickets(all, |node| [2, 11].contains(&node.0));
        let left = makers.iter().map(|maker| access.join_ticket(&Sha256::of(maker.as_bytes())));
        let left: Vec<bool> = left.map(|ticket| ticket.is_some()).collect();
        let known = access.node_keys().keys().filter(|node| !access.is_shut_out(**node));
        (left, known.map(|node| node.0).collect::<Vec<_>>())
    };
    let expected = (vec![true, true, false, true, true, false], vec![10, 11, 13, 14]);
    assert_eq!(left(&mut access, false), expected);
    access.apply(90, &AccessCommand::DropRole { name: "chief".to_owned() }).unwrap();
    access.apply(91, &AccessCommand::DropToken { hash: Sha256::of(b"admin") }).unwrap();
    let expected = (vec![false, false, false, true, true, false], vec![11, 13, 14]);
    assert_eq!(left(&mut access, false), expected);
    assert_eq!(left(&mut access, true), (vec![false; 6], vec![11]));
}

#[test]
fn a_join_ticket_is_for_so_many_nodes_and_so_long() {
    let mut access = decided([add_ticket("ticket", "")]);
    let uses = |node, now_ms| use_ticket("ticket", node, now_ms);
    for (request, node) in [(10, 1), (11, 2), (12, 1)] {
        access.apply(request, &uses(node, 499)).unwrap();
    }
    assert!(refused(&mut access, &uses(3, 499)).contains("it was for 2 nodes"));
    assert!(refused(&mut access, &uses(1, 500)).contains("it has ended"));
}

#[test]
fn a_node_gets_another_key_by_one_that_is_known() {
    let node = NodeId(2);
    let key = |number| Sha256([number; 32]);
    let mut access = Access::founded(Authorities::default()).with_node_key(node, Some(key(0)));
    let change =
        |node, shown, new| AccessCommand::ChangeNodeKey { node, shown: key(shown), key: key(new) };
    for (node, shown) in [(node, 9), (NodeId(3), 0)] {
        let refusal = refused(&mut access, &change(node, shown, 1));
        assert!(refusal.contains("not the one that the cluster knows"), "{refusal}");
    }
    // No answer comes back, so that the node goes on with its first key.
    for new in 1..9 {
        access.apply(new.into(), &change(node, 0, new)).unwrap();
        assert!(access.is_node_key(node, &key(0)) && access.is_node_key(node, &key(new)));
    }
    assert!(!access.is_node_key(node, &key(1)), "not all are kept");
    access.forget_node(node);
    assert!(!access.is_node_key(node, &key(0)));
}

proptest! {
    #[test]
    fn a_state_survives_its_text(secret in any::<Vec<u8>>()) {
        let hash = Sha256::of(&secret);
        prop_assert_eq!(hash.to_string().parse(), Ok(hash));
        let mut access = guarded();
        access.apply(80, &add_token("t", token("clerk", Some(9), true), None)).unwrap();
        let access = access.with_node_key(NodeId(u64::MAX), Some(hash));
        let text = serde_json::to_string(&access).unwrap();
        prop_assert!(!text.contains("secret"));
        prop_assert_eq!(serde_json::from_str::<Access>(&text).unwrap(), access);
    }
}
