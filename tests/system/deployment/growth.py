"""Decide whether the samples of a soak test show a leak. This module does no I/O."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

Sample = Mapping[str, Mapping[str, float]]
"""The value of each quantity in ``TOLERANCES``, for each process or registry that has it."""

TOLERANCES: Final = {
    "memory_mib": 2.0,  # Python's allocator takes memory in arenas of 1 MiB.
    "descriptors": 4,  # The number of idle HTTP connections varies.
    "tokens": 3,  # An identity has up to three tokens, depending on its latest renewals.
    "identities": 0,
}
"""The increase of each quantity that is not yet growth."""
SAMPLES_MIN: Final = 6
"""The number of samples that leaves one for each of the three periods after the warm-up."""


def find_growth(samples: Sequence[Sample]) -> list[str]:
    """Return a sentence for each quantity that grows.

    The first half is the warm-up. In a run of two hours, it fills the hour of traffic figures that
    nodes keep. Of the rest, the median of the last third is compared with the maximum of the first
    third, so that neither a peak nor a fluctuation counts as growth.
    """
    if len(samples) < SAMPLES_MIN:
        return [f"There are {len(samples)} samples, but {SAMPLES_MIN} are needed. Run for longer."]
    warm = samples[len(samples) // 2 :]
    third = len(warm) // 3
    findings = []
    for quantity, tolerance in TOLERANCES.items():
        for owner in samples[0][quantity]:
            values = [sample[quantity][owner] for sample in warm]
            before, after = max(values[:third]), median(values[-third:])
            if after > before + tolerance:
                findings.append(f"{quantity} of {owner} grew from {before:g} to {after:g}.")
    return findings
