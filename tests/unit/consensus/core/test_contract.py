"""Tests for the value types of the consensus core interface."""

from waypost._consensus.core.contract import NO_SNAPSHOT, Boot, Core, HardState
from waypost._consensus.core.solo import SoloCore


def test_an_empty_disk_boots_as_nothing_promised_and_nothing_known() -> None:
    boot = Boot()

    assert (boot.hard, boot.snap, boot.entries, boot.faulty) == (HardState(), NO_SNAPSHOT, (), ())
    assert not boot.suspect


def test_suspicion_is_part_of_what_a_node_must_not_forget() -> None:
    assert Boot(HardState(suspect=True)).suspect


def test_a_core_of_one_is_a_core() -> None:
    core: Core = SoloCore(1, Boot())

    assert core.status.role == "leader"
