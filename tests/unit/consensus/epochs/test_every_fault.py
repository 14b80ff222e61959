"""Test epoch changes with every single fault and a sample of pairs. See ``every_fault``."""

from collections.abc import Sequence

import pytest

from tests.unit.consensus.epochs.every_fault import CHANGES, FAULTS, STEPS, pairs, play
from waypost._consensus.core.contract import Nid

pytestmark = pytest.mark.slow

ONE_IN = 251
"""The sampling stride. It is prime, so that the sample includes every fault and every step."""


def test_change_survives_a_fault_at_each_step() -> None:
    for step in range(STEPS):
        play({step: FAULTS[step % len(FAULTS)]}, *CHANGES[0])


@pytest.mark.prove
@pytest.mark.parametrize(("old", "new", "new_members"), CHANGES)
def test_change_survives_every_single_fault(old: str, new: str, new_members: Sequence[Nid]) -> None:
    for step in range(STEPS):
        for fault in FAULTS:
            play({step: fault}, old, new, new_members)


@pytest.mark.prove
@pytest.mark.parametrize(("old", "new", "new_members"), CHANGES)
def test_change_survives_pairs_of_faults(old: str, new: str, new_members: Sequence[Nid]) -> None:
    for faults in pairs(0, ONE_IN):
        play(faults, old, new, new_members)


def test_sample_of_pairs_covers_every_fault_and_step() -> None:
    tried = {each for faults in pairs(0, ONE_IN) for each in faults.items()}

    assert {step for step, _ in tried} == set(range(STEPS))
    assert {fault for _, fault in tried} == set(FAULTS)
