"""Tests for what a deploy repairs after one machine's process of an earlier deploy was killed."""

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.tables import service


def kill_before(fleet: Fleet, operation: str) -> None:
    """Let the next deploy die at the operation that has a text in the latest one's."""
    fleet.cut = Host.kill_process
    (index, *_) = [i for i, text in enumerate(fleet.m1.operations) if operation in text]
    fleet.cut_at = index + 1


def test_program_restarts_for_a_token_that_was_already_stored(fleet: Fleet) -> None:
    fleet.install("r1", service("api"), "m1")
    fleet.registry.tokens.clear()
    assert fleet.deploy("r1", "m1")
    fleet.registry.tokens.clear()
    kill_before(fleet, "try-restart")
    assert not fleet.deploy("r1", "m1")
    assert fleet.events == []

    assert fleet.deploy("r1", "m1")

    assert fleet.events == ["stop api r1 m1", "start api r1 m1", "apply"]


def test_removal_deletes_the_link_to_a_target_that_was_never_written(fleet: Fleet) -> None:
    fleet.install("r1", service("api"), "m1")
    (fleet.m1.units / "shop-api.target").unlink()

    assert fleet.deploy("r1", "m1", remove=True), fleet.output

    assert not fleet.m1.remains
