"""The steps and the limits that a user chooses for a rollout.

If the holds have passed without enough calls for a verdict, the canary keeps running until the
plan's deadline.
"""

from itertools import pairwise
from typing import Annotated, Final, Literal, Self

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from waypost.errors import Invalid
from waypost.model._limits import RULE_ITEMS_MAX, STRING_CHARS_MAX, TEXT_CHARS_MAX, TEXT_PATTERN

# The longest duration in a plan. A longer one is more likely a mistake in the unit.
DURATION_MS_MAX: Final = 30 * 86_400_000

# Equal instances on different machines can differ by this factor.
DEFAULT_MAX_SLOWDOWN: Final = 1.25

RolloutFailureAction = Literal["rollback", "pause"]
"""The reaction to a rollout that fails."""

_Duration = Annotated[int, Meta(ge=0, le=DURATION_MS_MAX)]
# A smaller step would need over 500,000 calls. The ratio of the canary's share to the old version's
# could also round to zero.
_Share = Annotated[float, Meta(ge=0.01, le=100)]
_Steps = Annotated[tuple[_Share, ...], Meta(min_length=1, max_length=RULE_ITEMS_MAX)]
_Url = Annotated[str, Meta(max_length=STRING_CHARS_MAX)]
_Tenant = Annotated[
    str, Meta(min_length=1, max_length=TEXT_CHARS_MAX, extra_json_schema={"pattern": TEXT_PATTERN})
]


class RolloutPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The steps and the limits of a rollout. The defaults suit most services."""

    # A small first step limits the harm, and a large last step tests even a quiet service.
    steps: _Steps = (5.0, 25.0, 50.0)
    """The increasing limits for the canary's share of the calls, in percent."""
    hold_ms: _Duration | None = None
    """The shortest time of each step, in milliseconds.

    Without a hold, the last step lasts 80 s and the others 10 s. A canary then ends after 30 s if
    nobody has called the service for a minute. With an external check, each step lasts 55 s.
    """
    # A few rare errors should never matter.
    max_error_increase: Annotated[float, Meta(gt=0, le=100)] = 0.1
    """The percentage points by which the error rate may exceed 1.25 times the old version's."""
    max_slowdown: Annotated[float, Meta(gt=1, le=1_000)] = DEFAULT_MAX_SLOWDOWN
    """The factor by which the latency may exceed the old version's."""
    warm_up_ms: _Duration = 0
    """How long the latency of each new instance is ignored, in milliseconds.

    In any case, an instance may be three times as slow for its first 100 calls.
    """
    # Even a large JVM or model server starts within five minutes.
    stall_timeout_ms: Annotated[int, Meta(ge=1_000, le=DURATION_MS_MAX)] = 300_000
    """How long a canary that has registered may lack a healthy instance, in milliseconds."""
    deadline_ms: _Duration = 0
    """How long a canary may run to get enough calls, in milliseconds, if its holds end sooner."""
    require_evidence: bool = False
    """Whether a canary without enough calls fails, instead of being accepted as not measured."""
    on_failure: RolloutFailureAction = "rollback"
    """Whether a rollout that fails returns the calls to the old version, or only pauses."""
    witnesses: Annotated[tuple[_Tenant, ...], Meta(max_length=RULE_ITEMS_MAX)] = ()
    """The only consumers whose reports count: identities, or trust rules written as "@RULE"."""
    check_url: _Url = ""
    """A webhook that must respond with a 2xx status before each further step, or ""."""
    notify_url: _Url = ""
    """A webhook that receives each change of the step or the state, or ""."""

    def anonymous(self) -> Self:
        """Return the plan without the names and URLs that only operators may see."""
        return replace(self, witnesses=(), check_url="", notify_url="")


# The valid values of each field, in words that fit the commands as well as the APIs.
_RANGES: Final = {
    "steps": f"The steps must be a list of 1 to {RULE_ITEMS_MAX} percentages from 0.01 to 100.",
    "hold_ms": "The hold must be from 0 s to 30 days.",
    "max_error_increase": "The error increase must be above 0 and at most 100 percentage points.",
    "max_slowdown": "The slowdown must be a factor above 1 and at most 1,000.",
    "warm_up_ms": "The warm-up must be from 0 s to 30 days.",
    "stall_timeout_ms": "The stall timeout must be from 1 s to 30 days.",
    "deadline_ms": "The deadline must be from 0 s to 30 days.",
    "require_evidence": "The option to require evidence must be true or false.",
    "on_failure": "The action on failure must be 'rollback' or 'pause'.",
    "witnesses": f"The witnesses must be a list of at most {RULE_ITEMS_MAX} names, each with 1 to "
    f"{TEXT_CHARS_MAX} characters.",
    "check_url": f"The check URL must be a string of at most {STRING_CHARS_MAX} characters.",
    "notify_url": f"The notify URL must be a string of at most {STRING_CHARS_MAX} characters.",
}


def validate_plan(plan: RolloutPlan) -> None:
    """Raise ``Invalid`` if a plan has a value out of range."""
    for field in msgspec.structs.fields(RolloutPlan):
        try:
            msgspec.convert(getattr(plan, field.name), field.type)
        except msgspec.ValidationError:
            raise Invalid(
                f"{_RANGES[field.name]} Change the value, or use the default.", field=field.name
            ) from None

    if any(earlier >= later for earlier, later in pairwise(plan.steps)):
        raise Invalid(
            "The steps must be increasing percentages. Use steps such as 5, 25 and 50.",
            field="steps",
        )
