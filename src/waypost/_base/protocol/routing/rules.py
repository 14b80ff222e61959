"""A service's routing rule, which decides how the versions of the service share its calls.

A service has at most one rule, which is replicated state. Without one, all instances get calls,
whatever their version. A rule can change that with an operator's split, with a canary, or with a
list of rejected versions. A split and a canary never exist together.

The registry can also start a canary automatically, when a new version registers.
"""

from collections.abc import Collection
from typing import Any, Final, Literal, Self

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.routing.rollout_plan import RolloutPlan, validate_plan
from waypost.errors import Invalid
from waypost.model import Revision, ServiceName
from waypost.model._limits import RULE_ITEMS_MAX, TEXT_CHARS_MAX

# How far the sum of the shares may be from 100, so that three shares of 33.33 are valid.
_SUM_TOLERANCE: Final = 0.011

RolloutState = Literal["running", "paused", "completed", "rolled_back", "aborted", "canceled"]
"""The state of a rollout. The last four states are final.

"completed" accepts the version, and "rolled_back" and "aborted" reject it. "canceled" gives no
verdict, because the version no longer ran.
"""
ACTIVE_STATES: Final = ("running", "paused")
RolloutLabel = Literal["", "passed", "not measured", "promoted"]
"""The reason why a completed rollout has accepted its version, or "" in any other state."""
Verdict = Literal["accepted", "canary", "rejected"]
# A kind of change to a rule. See `PastSplit.event`.
SplitEvent = Literal[RolloutState, "split", "waiting"]


class Rollout(msgspec.Struct, frozen=True):
    """The plan and the progress of one canary."""

    version: str
    """The version that is being rolled out."""
    limit: float = 0.0
    """The highest percentage of the calls that the canary may get, or 0 until it registers."""
    plan: RolloutPlan = RolloutPlan()
    """The steps and the limits."""
    step: int = 0
    """The index of the current or last step."""
    state: RolloutState = "running"
    """Whether the rollout is running, is paused, or how it has ended."""
    label: RolloutLabel = ""
    """If the rollout has completed: "passed", "not measured" or "promoted"."""
    why: str = ""
    """The reason for the state, or "" while the rollout is running."""
    has_failed: bool = False
    """Whether a fault has paused the rollout, or has rolled it back."""
    since_ms: int = 0
    """The cluster time at which the step or the state last changed."""
    started_ms: int = 0
    """The cluster time at which the rollout started, which distinguishes it from later ones."""
    resumptions: int = 0
    """The number of times that the rollout was resumed. Each time discards the evidence."""
    old_instances: int = 0
    """The number of healthy instances that the accepted versions had when the canary began."""
    # Like ``old_instances``, this is recorded when the canary begins.
    callers: tuple[str, ...] | None = None
    """The tenants that had called the service by then, or None if they are not known or shown."""
    decided_by: tuple[str, ...] = ()
    """The witnesses whose reports have led to the verdict."""
    origin: str = ""
    """The host that started the rollout, which limits the addresses of its webhooks."""
    # The canary is skipped if no other version has a working instance when it becomes healthy.
    may_skip: bool = False
    """Whether an automatic canary has yet to become healthy. Only nodes use this field."""
    is_failing: bool = False
    """Whether the canary has failed most calls of a witness so far. Only nodes use this field."""

    @property
    def is_active(self) -> bool:
        """Whether the rollout has not ended."""
        return self.state in ACTIVE_STATES

    @property
    def has_begun(self) -> bool:
        """Whether the first step has begun, because the version has registered."""
        return self.limit > 0


class RoutingRule(msgspec.Struct, frozen=True):
    """The split, the latest rollout and the verdicts of one service."""

    # The percentages of an operator's split, which add up to 100. Empty if there is no split.
    shares: dict[str, float] = {}
    rollout: Rollout | None = None  # The latest rollout.
    revision: Revision = 0  # The revision at which the rule was stored.
    rejected: tuple[str, ...] = ()  # The latest rejected versions, oldest first.
    # The latest accepted versions, oldest first. They need no canary if they start again.
    accepted: tuple[str, ...] = ()
    # Whether the rule belongs to another site, whose rollout gets no reports from this one.
    is_remote: bool = False
    # The accepted versions whose canary was not measured, or was skipped although automatic.
    unmeasured: tuple[str, ...] = ()

    @property
    def active_rollout(self) -> Rollout | None:
        return self.rollout if self.rollout is not None and self.rollout.is_active else None

    @property
    def canary(self) -> str | None:
        """The version of the active rollout, once it has registered."""
        rollout = self.active_rollout
        return rollout.version if rollout is not None and rollout.has_begun else None

    def verdict_on(self, version: str) -> Verdict:
        """Return the verdict on a registered version."""
        rollout = self.active_rollout
        if rollout is not None and rollout.version == version:
            return "canary"
        return "rejected" if version in self.rejected else "accepted"

    def accepts(self, version: str) -> bool:
        return self.verdict_on(version) == "accepted"

    @property
    def effect(self) -> tuple[object, ...]:
        """A hashable value that is equal for two rules only if they route calls alike."""
        canary_limit = self.rollout.limit if self.rollout and self.canary else 0
        return frozenset(self.shares.items()), self.canary, canary_limit, self.rejected

    def with_rollout(self, **changes: Any) -> Self:
        """Return the rule with some fields of its rollout changed."""
        assert self.rollout is not None
        return replace(self, rollout=replace(self.rollout, **changes))

    def for_history(self) -> Self:
        """Return the rule without the URLs, which may hold secrets, and without bookkeeping."""
        rule = replace(self, accepted=(), unmeasured=())
        if self.rollout is None:
            return rule
        plan = replace(self.rollout.plan, check_url="", notify_url="")
        return rule.with_rollout(
            plan=plan, callers=None, origin="", may_skip=False, is_failing=False
        )

    def anonymous(self) -> Self:
        """Return the rule without the names and URLs that only operators may see."""
        if self.rollout is None:
            return self
        return self.for_history().with_rollout(plan=self.rollout.plan.anonymous(), decided_by=())


class Split(msgspec.Struct, frozen=True):
    """The shares of a service's calls that an operator has given to its versions."""

    service: ServiceName
    """The name of the service."""
    shares: dict[str, float]
    """The percentage for each version, or an empty dict if the service has no split."""
    rollout: Rollout | None
    """The service's latest rollout. In the history, it is None unless the rollout has changed."""
    revision: Revision
    """The revision at which the split or the rollout last changed, or 0 if there is neither."""
    rejected: tuple[str, ...] = ()
    """The last ten versions that rollouts have rejected, oldest first."""


class SplitList(msgspec.Struct, frozen=True):
    """The splits that a client may see, sorted by service."""

    splits: list[Split]
    """The split of each service that has one."""
    has_more: bool
    """True if the list was too long and is incomplete."""


def split_of(service: ServiceName, rule: RoutingRule | None, *, with_names: bool = False) -> Split:
    """Return a service's rule as the APIs show it, by default without the names of tenants."""
    rule = rule or RoutingRule()
    rule = rule.for_history() if with_names else rule.anonymous()
    return Split(service, rule.shares, rule.rollout, rule.revision, rule.rejected)


def shares_text(shares: dict[str, float]) -> str:
    """Format shares as the arguments of ``waypost split``."""
    return " ".join(f"{version}={share:g}" for version, share in shares.items())


def event_of(rule: RoutingRule | Split) -> SplitEvent:
    """Return the kind of change that has produced a rule."""
    rollout = rule.rollout
    if rollout is None:
        return "split"
    if rollout.state == "running" and not rollout.has_begun:
        return "waiting"
    return rollout.state


def state_text(state: RolloutState, label: RolloutLabel) -> str:
    """Return a rollout's state for people, such as "completed (not measured)"."""
    return state.replace("_", " ") + (f" ({label})" if label else "")


def rollout_text(rollout: Rollout) -> str:
    """Describe the progress of a rollout, and the reason for its state."""
    text = state_text(rollout.state, rollout.label)
    if rollout.is_active and rollout.has_begun:
        text += f" at step {rollout.step + 1} of {len(rollout.plan.steps)}"
        text += f" with at most {rollout.limit:g}% of the calls"
    elif rollout.state == "running":
        text = "waiting for its first instance"
    return f"{text}. {rollout.why}".strip()


def witnesses_of(rule: RoutingRule | Split) -> dict[str, tuple[str, ...]]:
    """Return the witnesses that took part in the decision for a rule, by their role."""
    rollout = rule.rollout
    if rollout is None:
        return {}
    roles = {"decided_by": rollout.decided_by, "named_witnesses": rollout.plan.witnesses}
    return {role: names for role, names in roles.items() if names}


def validate_rule(rule: RoutingRule) -> RoutingRule:
    """Return a rule exactly as other nodes will decode it, or raise ``Invalid``."""
    try:
        rule = msgspec.msgpack.decode(msgspec.msgpack.encode(rule), type=RoutingRule)
    except (msgspec.ValidationError, TypeError, OverflowError, UnicodeError) as error:
        raise Invalid(
            f"The split is malformed ({error}). Map each version string to a percentage.",
            field="shares",
        ) from None

    # A new rule without a rollout is a user's split. A stored one may hold only verdicts.
    if rule.shares or not (rule.rollout or rule.revision):
        _validate_shares(rule.shares)
    rollout = rule.rollout
    if rollout is not None:
        validate_names((rollout.version,), "version")
        validate_names(rollout.plan.witnesses, "witnesses")
        validate_plan(rollout.plan)
        if not 0 <= rollout.step < len(rollout.plan.steps):
            raise Invalid("The rollout has no such step. Use one of its steps.", field="step")

    validate_fields(rule)
    return rule


def _validate_shares(shares: dict[str, float]) -> None:
    validate_names(shares, "shares")
    for value in shares.values():
        if not 0 <= value <= 100:
            raise Invalid(
                f"The share {value:g} is out of range. Use a percentage from 0 to 100.",
                field="shares",
            )

    total = sum(shares.values())
    if abs(total - 100) > _SUM_TOLERANCE:
        raise Invalid(
            f"The shares add up to {total:g}. Give percentages that add up to 100.", field="shares"
        )


def validate_names(names: Collection[str], field: str) -> None:
    """Raise ``Invalid`` unless a rule can store these names of versions or witnesses."""
    if len(names) > RULE_ITEMS_MAX:
        raise Invalid(
            f"The field {field} has {len(names)} entries, but the limit is {RULE_ITEMS_MAX}. "
            "Shorten it.",
            field=field,
        )
    for name in names:
        if len(name) > TEXT_CHARS_MAX or not name.isprintable():
            raise Invalid(
                f"The field {field} contains the invalid text {name[:80]!r}. Use at most "
                f"{TEXT_CHARS_MAX} printable characters.",
                field=field,
            )
