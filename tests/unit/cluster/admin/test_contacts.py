"""Peer notifications: from this server's responders, and from the other servers."""

from support.builders.state_machine import Driver, enrol
from support.fakes.cluster_log import ClusterLog
from support.fakes.contacts import Responders
from wgmap.identifiers import PeerNumber
from wgmap_cluster.admin.api.contacts import Contacts
from wgmap_cluster.admin.responders import Responders as Queries
from wgmap_cluster.stream.messages import Contact


def server(*contacts: Contact) -> tuple[ClusterLog, Contacts, Responders]:
    """Return ms1, whose responders report the given contacts."""
    driver = Driver()
    for number in (1, 2, 3):
        driver.done(enrol(f"a{number}", number, f"10.66.{number}.0/24"))
    log = ClusterLog(driver.machine)
    responders = Responders(*contacts)
    log.neighbours["ms1"] = responders.contacts
    return log, Contacts("ms1", driver.machine, log, Queries(driver.machine, log)), responders


async def test_contacts_are_merged_from_the_notifications_of_all_reachable_servers() -> None:
    log, contacts, _ = server(Contact(PeerNumber(1), PeerNumber(2), 5.0, "sent"))
    other = Responders(
        Contact(PeerNumber(1), PeerNumber(2), 2.0, "pending"),
        Contact(PeerNumber(3), PeerNumber(1), 9.0, "timed_out"),
    )
    log.neighbours["ms2"] = other.contacts
    log.hear("ms2", 1)
    log.hear("ms3", 1)
    view = await contacts.list_contacts(limit=10)
    assert (view["servers"], view["unreachable_servers"]) == (["ms1", "ms2"], ["ms3"])
    pairs = [(contact["peer"], contact["notified_about"]) for contact in view["contacts"]]
    assert pairs == [("a1", "a2"), ("a3", "a1")]
    both = [
        (notification["server"], notification["age_s"], notification["state"])
        for notification in view["contacts"][0]["notifications"]
    ]
    assert both == [("ms2", 2.0, "pending"), ("ms1", 5.0, "sent")]
    assert len((await contacts.list_contacts(limit=1))["contacts"]) == 1
    between = await contacts.list_contacts("a3", "a1")
    assert [contact["peer"] for contact in between["contacts"]] == ["a3"]
    assert (await contacts.list_contacts("a9"))["contacts"] == [], "there is no such peer"


async def test_servers_without_a_responder_or_a_connection_are_listed_as_unreachable() -> None:
    log, contacts, responders = server()
    others = Responders()
    log.neighbours["ms2"] = others.contacts
    log.hear("ms2", 1)
    responders.known = others.known = None
    assert (await contacts.list_contacts())["unreachable_servers"] == ["ms1", "ms2"]
    others.known = []
    assert (await contacts.list_contacts())["servers"] == ["ms2"]
    log.lose("ms2")
    assert (await contacts.list_contacts())["unreachable_servers"] == ["ms1", "ms2"]
