"""The one rule by which all displays decide whether calls are failing.

It rates a caller's calls and an instance's attempts, and selects the colors of traffic figures.
The decisions that move traffic, such as avoiding an instance or rolling back, have their own rules.
"""

from typing import Final, Literal

Level = Literal["normal", "impaired", "failing"]

FAILURES_MIN: Final = 3
"""The failures that show a fault if most calls fail. Fewer are noise.

The number cannot be higher, because callers stop calling an instance after three failures.
"""
SAMPLE_MIN: Final = 5
"""The failures that are needed to show a fault if most calls succeed."""
FAILING_SHARE: Final = 0.25
"""The share of failed calls from which the level is "failing".

One broken instance of three exceeds this share, but the first steps of a rollout do not.
"""
_IMPAIRED_SHARE: Final = 0.05
"""The share of failed calls above which the level is "impaired".

Many healthy services fail a percent or two of their calls. A small sample of those calls can reach
this share by chance, so ``SAMPLE_MIN`` further failures are required.
"""


def level_of(failed: float, total: float) -> Level:
    """Judge ``total`` calls or attempts, of which ``failed`` have failed."""
    if failed >= max(SAMPLE_MIN, FAILING_SHARE * total):
        return "failing"
    if failed >= FAILURES_MIN and failed > total / 2:
        return "failing"
    return "impaired" if failed >= _IMPAIRED_SHARE * total + SAMPLE_MIN else "normal"
