"""Tests for the value types of the consensus core interface."""

from waypost._consensus.core.contract import NO_SNAPSHOT, Boot, Core, HardState
from waypost._consensus.core.solo import SoloCore


def test_default_boot_state_is_empty() -> None:
    boot = Boot()

    assert (boot.hard, boot.snap, boot.entries, boot.faulty) == (HardState(), NO_SNAPSHOT, (), ())
    assert not boot.suspect


def test_boot_is_suspect_if_hard_state_is_suspect() -> None:
    assert Boot(HardState(suspect=True)).suspect


def test_solo_core_implements_the_core_interface() -> None:
    core: Core = SoloCore(1, Boot())

    assert core.status.role == "leader"
