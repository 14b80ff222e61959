"""The steps and the limits that a user chooses for a rollout."""

from itertools import pairwise
from typing import Annotated, Final, Literal, Self

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from waypost.errors import Invalid
from waypost.model._limits import RULE_ITEMS_MAX, STRING_CHARS_MAX, TEXT_CHARS_MAX

DURATION_MS_MAX: Final = 30 * 86_400_000
"""The longest duration in a plan. A longer one is more likely a mistake in the unit."""
SPARE_MS: Final = 3_600_000
"""The time that the default deadline allows beyond the holds.

At two calls per second, a step of 1% needs 42 minutes for its calls.
"""
LAST_HELD_SHARE: Final = 95.0
"""The share at which a step of 100 is held, which leaves enough calls for a comparison."""

RolloutFailureAction = Literal["rollback", "pause"]
"""The reaction to a rollout that fails."""

_Duration = Annotated[int, Meta(ge=0, le=DURATION_MS_MAX)]
# A smaller step would need over 500,000 calls, and its odds could round to zero.
_Share = Annotated[float, Meta(ge=0.01, le=100)]
_Steps = Annotated[tuple[_Share, ...], Meta(min_length=1, max_length=RULE_ITEMS_MAX)]
_Url = Annotated[str, Meta(max_length=STRING_CHARS_MAX)]
_Tenant = Annotated[str, Meta(min_length=1, max_length=TEXT_CHARS_MAX)]


class RolloutPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The steps and the limits of a rollout. The defaults suit most services."""

    # The first step is small, so a bad version does little harm.
    steps: _Steps = (1.0, 10.0, 50.0, 100.0)
    """The increasing shares of the new version, in percent. A step of 100 is held at 95 first."""
    # At 200 calls per second, the first step then sees 240 calls.
    hold_ms: _Duration = 120_000
    """How long the new version must be healthy and observed in each step, in milliseconds."""
    instances: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """The healthy instances that the new version needs for all calls. A step needs its share.

    The value 0 stands for the old version's initial number of instances.
    """
    # A few rare errors should never matter.
    max_error_increase: Annotated[float, Meta(gt=0, le=100)] = 0.1
    """The percentage points by which the error rate may exceed 1.25 times the old version's."""
    # Equal instances on different machines can differ by this much.
    max_slowdown: Annotated[float, Meta(gt=1, le=1_000)] = 1.25
    """The factor by which the latency may exceed the old version's."""
    warm_up_ms: _Duration = 0
    """How long the latency of each new instance is ignored, in milliseconds.

    In any case, an instance may be three times as slow for its first 100 calls.
    """
    # With the time for a report and a decision, the calls return within a minute.
    stall_timeout_ms: Annotated[int, Meta(ge=1_000, le=DURATION_MS_MAX)] = 50_000
    """How long the new version may lack a healthy instance or reported calls, in milliseconds."""
    deadline_ms: _Duration = 0
    """The time within which the rollout must complete, in milliseconds.

    The value 0 stands for one hour more than the holds and the warm-up take.
    """
    on_failure: RolloutFailureAction = "rollback"
    """Whether a rollout that fails returns the calls to the old version, or only pauses."""
    witnesses: Annotated[tuple[_Tenant, ...], Meta(max_length=RULE_ITEMS_MAX)] = ()
    """The only consumers whose reports count: identities, or trust rules written as "@RULE"."""
    check_url: _Url = ""
    """A webhook that must respond with a 2xx status before each further step, or ""."""
    notify_url: _Url = ""
    """A webhook that receives each change of the step or the state, or ""."""

    @property
    def allowed_ms(self) -> int:
        """The time from the start, or from a resumption, until the deadline."""
        return self.deadline_ms or _shortest_ms(self) + self.stall_timeout_ms + SPARE_MS

    def share_at(self, step: int) -> float:
        """Return the share at which a step is held.

        Args:
            step: The index of the step.

        Returns:
            The share in percent.
        """
        share = self.steps[step]
        return max(LAST_HELD_SHARE, *self.steps[:step]) if share == 100 else share

    def anonymous(self) -> Self:
        """Return the plan without the names and URLs that only operators may see."""
        return replace(self, witnesses=(), check_url="", notify_url="")


_RANGES: Final = {
    "steps": f"The steps must be a list of 1 to {RULE_ITEMS_MAX} percentages from 0.01 to 100.",
    "hold_ms": "The hold must be from 0 s to 30 days.",
    "instances": "The number of instances must be an integer of at most 1,000,000.",
    "max_error_increase": "The error increase must be above 0 and at most 100 percentage points.",
    "max_slowdown": "The slowdown must be a factor above 1 and at most 1,000.",
    "warm_up_ms": "The warm-up must be from 0 s to 30 days.",
    "stall_timeout_ms": "The stall timeout must be from 1 s to 30 days.",
    "deadline_ms": "The deadline must be at most 30 days after the start.",
    "on_failure": "The action on failure must be 'rollback' or 'pause'.",
    "witnesses": f"The witnesses must be a list of at most {RULE_ITEMS_MAX} names, each with 1 to "
    f"{TEXT_CHARS_MAX} characters.",
    "check_url": f"The check URL must be a string of at most {STRING_CHARS_MAX} characters.",
    "notify_url": f"The notify URL must be a string of at most {STRING_CHARS_MAX} characters.",
}
"""The valid values of each field, in words that fit the commands as well as the APIs."""


def validate_values(plan: RolloutPlan) -> None:
    """Raise ``Invalid`` if a plan has a value that is wrong, whatever the other values are."""
    for field in msgspec.structs.fields(RolloutPlan):
        try:
            msgspec.convert(getattr(plan, field.name), field.type)
        except msgspec.ValidationError:
            raise Invalid(
                f"{_RANGES[field.name]} Change the value, or use the default.", field=field.name
            ) from None
    if plan.steps[0] == 100 or any(earlier >= later for earlier, later in pairwise(plan.steps)):
        raise Invalid(
            "The steps must be increasing percentages, and the first must be below 100. "
            "Use steps such as 1, 10, 50 and 100.",
            field="steps",
        )


def validate_plan(plan: RolloutPlan) -> None:
    """Raise ``Invalid`` if a plan has a value out of range, or cannot complete in time."""
    validate_values(plan)
    if plan.allowed_ms <= _shortest_ms(plan):
        raise Invalid(
            f"The holds and the warm-up take {_shortest_ms(plan) / 1000:g} s, which does not fit "
            "within the deadline. Allow more time, or shorten the hold.",
            field="deadline_ms",
        )


def _shortest_ms(plan: RolloutPlan) -> int:
    return len(plan.steps) * plan.hold_ms + plan.warm_up_ms
