"""The one rule by which all displays decide whether calls are failing.

It applies to a caller's calls, to an instance's attempts, and to the colors of figures. Ejection
and the verdicts of rollouts move traffic, so they have their own rules.
"""

from typing import Final, Literal

Level = Literal["normal", "impaired", "failing"]

FAILURES_MIN: Final = 3
"""Fewer failures are noise. Callers eject an instance after three, so no more may follow."""
SAMPLE_MIN: Final = 5
"""The number of failures that shows a fault, although most calls succeed."""
FAILING_SHARE: Final = 0.25
"""One broken instance of three exceeds this share, but the first steps of a rollout do not."""
_IMPAIRED_SHARE: Final = 0.05
"""Many services fail a percent or two of their calls while nothing is wrong.

By chance, a few hundred of those calls can reach this share, so ``SAMPLE_MIN`` is added to it.
"""


def level_of(failed: float, total: float) -> Level:
    """Judge ``total`` calls or attempts, of which ``failed`` have failed."""
    if failed >= max(SAMPLE_MIN, FAILING_SHARE * total):
        return "failing"
    if failed >= FAILURES_MIN and failed > total / 2:
        return "failing"
    return "impaired" if failed >= _IMPAIRED_SHARE * total + SAMPLE_MIN else "normal"
