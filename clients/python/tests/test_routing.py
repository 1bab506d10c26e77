"""Tests of how the client chooses nodes in a cluster with regions. They need no cluster."""

from collections import Counter

import pytest

from coterie import Client
from coterie._routing import Locality, RoutingTable
from coterie.v1 import status_pb2

EU_A = "10.0.1.1:1"
EU_B = "10.0.1.2:1"
US_A = "10.0.2.1:1"
US_B = "10.0.2.2:1"
LOCATIONS = {EU_A: ("eu", "a"), EU_B: ("eu", "b"), US_A: ("us", "a"), US_B: ("us", "b")}
# A seed whose region is unknown, because no member advertises its address.
NAMED_SEED = "somewhere:1"


def report_from(responder: str) -> status_pb2.NodeReport:
    members = [
        status_pb2.Member(node_id=address, client_address=address, region=region, zone=zone)
        for address, (region, zone) in LOCATIONS.items()
    ]
    return status_pb2.NodeReport(node_id=responder, members=members)


def discover(locality: Locality) -> RoutingTable:
    routing = RoutingTable([EU_A, NAMED_SEED], True, locality)
    assert routing.choose_node(None, Counter()) == EU_A
    routing.update_members(report_from(EU_A))
    return routing


def choose_four(routing: RoutingTable, is_local: bool) -> Counter[str | None]:
    return Counter(routing.choose_node(None, Counter(), is_local) for _ in range(4))


def test_requests_are_spread_evenly_over_the_configured_region() -> None:
    routing = discover(Locality("us"))
    for is_local in (False, True):
        assert choose_four(routing, is_local) == {US_A: 2, US_B: 2}


def test_zone_is_preferred_only_within_the_region() -> None:
    routing = discover(Locality("us", "b"))
    assert choose_four(routing, False) == {US_B: 4}
    assert routing.choose_node(None, Counter([US_B])) == US_A


@pytest.mark.parametrize("region_failover", [False, True])
def test_local_requests_leave_the_region_only_if_failover_is_allowed(region_failover: bool) -> None:
    routing = discover(Locality("us", region_failover=region_failover))
    attempts = Counter([US_A, US_B, NAMED_SEED])
    assert routing.choose_node(None, attempts) in (EU_A, EU_B)
    expected = (EU_A, EU_B) if region_failover else (US_A, US_B)
    assert routing.choose_node(None, attempts, is_local=True) in expected


def test_region_of_first_seed_is_kept() -> None:
    routing = discover(Locality())
    routing.update_members(report_from(US_A))
    assert choose_four(routing, True) == {EU_A: 2, EU_B: 2}


def test_local_request_has_no_node_until_one_is_known_to_be_in_the_region() -> None:
    assert choose_four(RoutingTable([EU_A], True, Locality("eu")), True) == {None: 4}
    assert choose_four(discover(Locality("ap")), True) == {None: 4}


def test_members_are_refreshed_soon_while_the_region_has_no_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie._routing.MIN_MEMBERS_AGE", 0)
    routing = discover(Locality("ap"))
    routing.claim_refresh()
    routing.update_members(report_from(EU_A))
    assert routing.choose_node(None, Counter(), is_local=True) is None
    assert routing.claim_refresh()


def test_region_requires_discovery() -> None:
    with pytest.raises(ValueError, match="require discovery"):
        Client(EU_A, region="eu", discovery=False)
