"""A policy in the log: it takes effect as a whole or not at all, and leaves no pieces behind."""

from hashlib import sha256

from msgspec.structs import replace

from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN, Driver, set_tenant
from wgmap_cluster.policy.rules import Document
from wgmap_cluster.state import policies
from wgmap_cluster.state.commands import DeleteTenant, Reason, SetPolicy

SMALL = rule("small", "web", "db", "icmp")
# Hashes do not compress, so this needs several pieces.
LARGE = "".join(f"# {sha256(bytes(number)).hexdigest()}\n" for number in range(2000))


def apply(driver: Driver, text: str, tenant: int = 0) -> None:
    for command in policy_commands(text, tenant):
        driver.done(command)


def in_force(driver: Driver) -> str:
    state = driver.machine.state
    return Document.decode(policies.content(state, 0, state.policies[0].digest)).text


def test_an_unfinished_upload_changes_nothing_and_gives_way_to_the_next() -> None:
    driver = Driver()
    apply(driver, SMALL)
    *uploads, missing, switch = policy_commands(LARGE)
    assert uploads
    for command in uploads:
        driver.done(command)
    assert driver.refused(switch) is Reason.CHANGED
    assert in_force(driver) == SMALL

    apply(driver, "")
    assert len([*driver.machine.state.pieces_of(0)]) == 1
    driver.done(missing)
    assert driver.refused(switch) is Reason.CHANGED
    apply(driver, LARGE)
    assert in_force(driver) == LARGE


def test_a_policy_replaces_only_the_one_that_it_was_compared_with() -> None:
    driver = Driver()
    apply(driver, SMALL)
    upload, switch = policy_commands("")
    assert isinstance(switch, SetPolicy)
    driver.done(upload)
    assert driver.refused(replace(switch, if_match=policies.NO_POLICY)) is Reason.CHANGED
    driver.done(replace(switch, if_match=policies.etag(driver.machine.state.policies[0])))
    assert in_force(driver) == ""


def test_a_policy_goes_with_its_tenant() -> None:
    driver = Driver()
    driver.done(set_tenant(7))
    apply(driver, SMALL, 7)
    driver.done(DeleteTenant(7, ORIGIN))
    state = driver.machine.state
    assert (state.policies, [*state.pieces_of(7)]) == ({}, [])
