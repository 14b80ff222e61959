"""A service's routing rule, which splits its traffic between versions, and the rule's rollout.

A service has at most one rule. The rule is replicated state, and its shares do not depend on the
number of instances. A rollout is part of the rule, so a single write changes both.
"""

from collections.abc import Collection
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from waypost._protocol.field_limits import validate_fields
from waypost._protocol.rollout_plan import RolloutPlan, validate_plan
from waypost.errors import Invalid
from waypost.model import Revision, ServiceName
from waypost.model._limits import RULE_ITEMS_MAX, TEXT_CHARS_MAX

_SUM_TOLERANCE: Final = 0.011
"""How far the sum of the shares may be from 100, so that three shares of 33.33 are valid."""

RolloutState = Literal["running", "paused", "completed", "rolled_back", "aborted"]
"""The state of a rollout. The last three states are final."""
ACTIVE_STATES: Final = ("running", "paused")
SplitEvent = Literal[RolloutState, "split", "waiting", "returning", "cleanup", "held"]
"""A kind of change to a rule. See ``PastSplit.event``."""


class Rollout(msgspec.Struct, frozen=True):
    """The plan and the progress of a gradual move to one version."""

    version: str
    """The version that is being rolled out."""
    baseline: dict[str, float]
    """The shares of the old versions among themselves, in percent. A rollback restores them."""
    plan: RolloutPlan = RolloutPlan()
    """The steps and the limits."""
    step: int = 0
    """The index of the current or last step."""
    has_begun: bool = True
    """False if step 0 has not begun, because the version lacks instances. It then has no share."""
    state: RolloutState = "running"
    """Whether the rollout is running, is paused, or how it has ended."""
    why: str = ""
    """The reason for the state, or "" while the rollout is running."""
    warning: str = ""
    """A problem that was found when the rollout started or ended, and its fix."""
    since_ms: int = 0
    """The cluster time at which the step or the state last changed."""
    started_ms: int = 0
    """The cluster time at which the rollout started, which distinguishes it from later ones."""
    ends_ms: int = 0
    """The cluster time of the deadline."""
    old_instances: int = 1
    """The number of usable instances that the old versions had when the rollout started."""
    callers: tuple[str, ...] = ()
    """The tenants that were calling the service before the rollout started."""
    overruled: tuple[str, ...] = ()
    """The tenants whose reports an operator has excluded by resuming the rollout."""
    disputed_by: str = ""
    """The tenant whose contradicted reports have paused the rollout, if any."""
    decided_by: tuple[str, ...] = ()
    """The witnesses whose reports have led to the current step or state."""
    is_adjusted: bool = False
    """Whether the registry has changed the shares or the warning since the rollout ended."""
    origin: str = ""
    """The host that started the rollout, which limits the addresses of its webhooks."""

    @property
    def is_active(self) -> bool:
        """Whether the rollout has not ended, so that the versions are still being compared."""
        return self.state in ACTIVE_STATES


class RoutingRule(msgspec.Struct, frozen=True):
    """The share of a service's calls that each version receives."""

    shares: dict[str, float]
    """The percentage for each version. They add up to 100, and an unlisted version has 0.

    After a rollout, only shares of 0 may be left. The unlisted versions then receive the calls.
    """
    rollout: Rollout | None = None
    """The rollout that set the shares, or None if an operator set them."""
    revision: Revision = 0
    """The revision at which the rule was stored."""
    held: tuple[str, ...] = ()
    """The versions that were deployed, but get neither calls nor an automatic rollout."""

    def for_history(self) -> "RoutingRule":
        """Return the rule without the URLs, which may hold secrets, the callers and the origin."""
        if self.rollout is None:
            return self
        plan = replace(self.rollout.plan, check_url="", notify_url="")
        return replace(self, rollout=replace(self.rollout, plan=plan, callers=(), origin=""))

    def anonymous(self) -> "RoutingRule":
        """Return the rule without the names and URLs that only operators may see."""
        if self.rollout is None:
            return self
        rollout = replace(self.rollout, callers=(), overruled=(), disputed_by="", decided_by=())
        return replace(self, rollout=replace(rollout, plan=rollout.plan.anonymous(), origin=""))

    @property
    def has_shares(self) -> bool:
        """Whether any version has a share. Otherwise, the unlisted versions receive the calls."""
        return any(self.shares.values())

    @property
    def versions_in_use(self) -> set[str]:
        """The versions that have a share or an active rollout."""
        versions = {version for version, share in self.shares.items() if share}
        rollout = self.rollout
        return versions | {rollout.version} if rollout and rollout.is_active else versions

    @property
    def shielded_tenant(self) -> str:
        """The tenant whose consumers follow ``shielded`` instead of this rule, or ""."""
        rollout = self.rollout
        return rollout.disputed_by if rollout is not None and rollout.state == "paused" else ""

    def shielded(self) -> "RoutingRule":
        """Return the rule for ``shielded_tenant``, which has the shares of a rollback."""
        if self.rollout is None or not self.shielded_tenant:
            return self
        unused = {version: 0.0 for version, share in self.shares.items() if not share}
        return replace(self, shares=unused | self.rollout.baseline | {self.rollout.version: 0.0})

    def shares_among(self, available: Collection[str]) -> dict[str, float]:
        """Return each version's fraction of the calls, given the versions that can serve them.

        The share of an unavailable version goes to the others in proportion.

        Args:
            available: The versions that have a usable instance.

        Returns:
            The fractions by version. The result is empty if no version with a share is available.
            Calls then go to the next tier of ``preference``, as any instance is better than none.
        """
        shares = {
            version: share
            for version, share in self.shares.items()
            if share and version in available
        }
        total = sum(shares.values())
        return {version: share / total for version, share in shares.items()}


class Split(msgspec.Struct, frozen=True):
    """The share of a service's calls that each version receives."""

    service: ServiceName
    """The name of the service."""
    shares: dict[str, float]
    """The percentage for each version, or an empty dict if the service has no split.

    If all percentages are 0, the unlisted versions receive the calls.
    """
    rollout: Rollout | None
    """The rollout that set the shares, or None if an operator set them."""
    revision: Revision
    """The revision at which the split was stored, or 0 if the service has no split."""


class SplitList(msgspec.Struct, frozen=True):
    """The splits that a client may see, sorted by service."""

    splits: list[Split]
    """The split of each service that has one."""
    has_more: bool
    """True if the list was too long and is incomplete."""


def split_of(service: ServiceName, rule: RoutingRule | None, *, with_names: bool = False) -> Split:
    """Return a service's rule as the APIs show it, by default without the names of tenants."""
    rule = rule or RoutingRule({})
    rule = rule.for_history() if with_names else rule.anonymous()
    return Split(service, rule.shares, rule.rollout, rule.revision)


def shares_text(shares: dict[str, float]) -> str:
    """Format shares as the arguments of ``waypost split``."""
    return " ".join(f"{version}={share:g}" for version, share in shares.items())


def event_of(rule: RoutingRule | Split) -> SplitEvent:
    """Return the kind of change that has produced a rule."""
    if (rollout := rule.rollout) is None:
        return "split"
    if rollout.is_adjusted:
        return "returning" if any(rule.shares.values()) else "cleanup"
    return "waiting" if rollout.state == "running" and not rollout.has_begun else rollout.state


def step_text(rollout: Rollout) -> str:
    """Return a rollout's position among its steps, such as "at step 2 of 4"."""
    position = "at" if rollout.has_begun else "before"
    return f"{position} step {rollout.step + 1} of {len(rollout.plan.steps)}"


def rollout_text(rule: RoutingRule | Split) -> str:
    """Describe the progress of a rule's rollout and the reason for its state, or return ""."""
    if (rollout := rule.rollout) is None:
        return ""
    name, state = f"rollout of {rollout.version}", rollout.state.replace("_", " ")
    plan, event, step = rollout.plan, event_of(rule), step_text(rollout)
    if event == "waiting":
        return f"{name}, waiting for healthy instances {step}"
    if event == "returning":
        if not rollout.warning:
            return f"{name}, {state} earlier, and the old version has all calls and instances again"
        calls = "more" if rule.shares.get(rollout.version) else "all"
        return f"{name}, {state} earlier, has now returned {calls} calls to the old version"
    if event == "cleanup":
        return f"{name}, whose shares were removed because other versions have taken over"
    if event == "running" and plan.steps[rollout.step] == 100:
        step += f", which is held at {plan.share_at(rollout.step):g}% before 100%"
    return f"{name}, {state} {step}" + (f": {rollout.why}" if rollout.why else "")


def held_text(service: ServiceName, versions: Collection[str]) -> str:
    """Describe the held versions of a service, and the fix."""
    names = ", ".join(version or "(none)" for version in versions)
    return (
        f"Version {names} of {service} was deployed, but gets no calls. Unless it is waiting for "
        f"another rollout, run 'waypost rollout {service} --to VERSION', set a split, or stop it."
    )


def witnesses_of(rule: RoutingRule | Split) -> dict[str, tuple[str, ...]]:
    """Return the tenants that took part in the decision for a rule, by their role."""
    if (rollout := rule.rollout) is None or rollout.is_adjusted:
        return {}
    roles = {
        "decided_by": rollout.decided_by,
        "disputed_by": (rollout.disputed_by,) if rollout.disputed_by else (),
        "overruled": rollout.overruled,
        "named_witnesses": rollout.plan.witnesses,
    }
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
    if rule.rollout is None or rule.has_shares:
        _validate_shares(rule.shares, "shares")
    else:
        _validate_names(rule.shares, "shares")
    if (rollout := rule.rollout) is not None:
        _validate_names((rollout.version,), "version")
        _validate_names(rollout.overruled, "overruled")
        _validate_names(rollout.plan.witnesses, "witnesses")
        if rollout.baseline:
            _validate_shares(rollout.baseline, "baseline")
        validate_plan(rollout.plan)
        if not 0 <= rollout.step < len(rollout.plan.steps):
            raise Invalid("The rollout has no such step. Use one of its steps.", field="step")
    validate_fields(rule)
    return rule


def _validate_shares(shares: dict[str, float], field: str) -> None:
    _validate_names(shares, field)
    for value in shares.values():
        if not 0 <= value <= 100:
            raise Invalid(
                f"The share {value:g} is out of range. Use a percentage from 0 to 100.", field=field
            )
    if abs((total := sum(shares.values())) - 100) > _SUM_TOLERANCE:
        raise Invalid(
            f"The shares add up to {total:g}. Give percentages that add up to 100.", field=field
        )


def _validate_names(names: Collection[str], field: str) -> None:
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
