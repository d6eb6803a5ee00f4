"""The age and the number of the endpoints that a server keeps, and the size of its answers."""

from wgmap.identifiers import PeerNumber
from wgmap.protocol import parts
from wgmap.protocol.devices import MAX_SITE_AGE_S, SITES_PER_ANSWER, Hint, SiteAnswer, encode
from wgmap_cluster.responder.site_endpoints import SiteEndpoints


def hint(key: int) -> Hint:
    return Hint(key.to_bytes(32), bytes(16), 65535)


def test_an_endpoint_expires_unless_a_hint_renews_it() -> None:
    sites = SiteEndpoints()
    sites.store(PeerNumber(1), PeerNumber(10), hint(10), 0.0)
    sites.store(PeerNumber(1), PeerNumber(11), hint(11), 0.0)
    sites.store(PeerNumber(1), PeerNumber(10), hint(10), 100.0)
    assert [site.age_s for site in sites.page(PeerNumber(1), b"", 150.0)] == [50.0, 150.0]
    assert [site.key for site in sites.page(PeerNumber(1), b"", MAX_SITE_AGE_S)] == [hint(10).key]


def test_a_device_that_changes_its_key_and_group_has_one_entry() -> None:
    sites = SiteEndpoints()
    for number in range(100):
        sites.store(PeerNumber(number), PeerNumber(10), hint(number), 0.0)
    assert len(sites) == 1
    assert [group for group in range(100) if sites.page(PeerNumber(group), b"", 0.0)] == [99]


def test_the_entries_of_deleted_groups_expire_without_a_query() -> None:
    sites = SiteEndpoints()
    for number in range(1000):
        sites.store(PeerNumber(number), PeerNumber(number), hint(number), float(number))
    assert len(sites) == MAX_SITE_AGE_S


def test_an_answer_is_one_packet_however_many_sites_a_group_has() -> None:
    sites = SiteEndpoints()
    for number in range(1000):
        sites.store(PeerNumber(1), PeerNumber(number), hint(number), 0.0)
    after = hint(5).key
    page = sites.page(PeerNumber(1), after, 0.5)
    assert [int.from_bytes(site.key) for site in page] == list(range(6, 6 + SITES_PER_ANSWER))
    assert parts.packet_count(len(encode(SiteAnswer(after, page)))) == 1
