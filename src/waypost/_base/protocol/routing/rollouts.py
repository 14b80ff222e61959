"""The requests that control a rollout, and the status that they return."""

from collections.abc import Container
from shlex import quote
from typing import Final, Literal, Self

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.reports.traffic import TrafficSource
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import ACTIVE_STATES, RolloutLabel, RolloutState, Verdict
from waypost.model import ServiceName
from waypost.model._names import command_argument

# Only a deploy uses "cancel", for a version that it has removed before accepting it.
RolloutAction = Literal["status", "start", "pause", "resume", "abort", "promote", "cancel"]

# The advice for a service whose callers do not report.
HOW_TO_REPORT: Final = (
    "Callers report if they use 'waypost run' (with --upstream, except for Python), "
    "'waypost proxy' or 'waypost report'."
)


def after_pause(service: ServiceName) -> str:
    """Return the advice for a rollout that is paused."""
    return f"To continue, run 'waypost rollout resume {command_argument(service)}'."


def after_rejection(service: ServiceName, version: str) -> str:
    """Return the advice for a version that was rejected."""
    return (
        "Deploy another version, or try this one again as an operator with "
        f"'waypost rollout {command_argument(service)} --to {quote(version)}'."
    )


def omitted_fields(given: Container[str]) -> tuple[str, ...]:
    """Return the names of the fields of ``RolloutPlan`` that a client has not given."""
    return tuple(name for name in RolloutPlan.__struct_fields__ if name not in given)


class RolloutRequest(msgspec.Struct, frozen=True, array_like=True):
    """An action on the rollout of a service."""

    service: ServiceName
    action: RolloutAction

    # The version to act on. Except for "start", it defaults to that of the latest rollout.
    version: str = ""

    plan: RolloutPlan = RolloutPlan()
    # The fields of `plan` whose values come from the service's declaration instead.
    omitted: tuple[str, ...] = ()


class VersionFigures(msgspec.Struct, frozen=True):
    """The calls to a version during a rollout.

    Attributes:
        requests: The number of attempts, including retries.
        errors: The number of attempts that failed.
        p50_ms: The median latency in milliseconds, or None if no source has timed an attempt.
        p90_ms: The 90th percentile of the latency. Both are rounded up by at most 26%.
        sources: The kinds of programs that have reported. An attempt that both a consumer and a
            provider report counts once.
        unaccounted: The share of the providers' requests that no consumer accounts for, from 0
            to 1, or None if no provider reports.
    """

    requests: int = 0
    errors: int = 0
    p50_ms: float | None = None
    p90_ms: float | None = None
    sources: tuple[TrafficSource, ...] = ()
    unaccounted: float | None = None


class RolloutStatus(RolloutPlan, frozen=True, kw_only=True):
    """The state of a service's latest rollout, together with the fields of its plan.

    The names of tenants and the URLs are empty unless the client may operate the service. Even
    then, a URL shows only its host, because the rest may be a secret.

    Attributes:
        service: The service name.
        version: The version that is being rolled out.
        state: "running", "paused", "completed", "rolled_back", "aborted" or "canceled".
        label: If the rollout has completed: "passed", "not measured" or "promoted".
        why: The reason for the state, or "" while the rollout is running. A verdict also lists
            the figures that were compared, and those that could not be seen.
        waiting: The reason why a running rollout cannot take its next step, or "". During a hold,
            it names any fault toward which the evidence leans.
        warning: A problem that needs an operator's attention, and its fix, or "".
        step: The index of the current or last step.
        has_begun: False if step 0 has not begun, because the version has not registered.
        shares: The current percentage of the calls for this version and each running one.
        started_ms: The cluster time at which the rollout started, in milliseconds.
        step_hold_ms: The shortest time of the current step, or 0 unless the canary is running.
            Without a hold in the plan, it changes when calls begin or cease.
        hold_left_ms: The rest of that time. If the step lasts longer, ``waiting`` says why.
        decided_by: The witnesses whose reports have led to the verdict.
        new: The calls to the new version, or None after the rollout has ended.
        old: The calls to the old versions, or None after the rollout has ended.
        evidence: Sentences with the figures that lean against the new version, or else with its
            failed calls. It is "" unless the canary is running or paused.
    """

    service: ServiceName
    version: str
    state: RolloutState
    label: RolloutLabel = ""
    why: str
    waiting: str = ""
    warning: str = ""
    step: int
    has_begun: bool = True
    shares: dict[str, float]
    started_ms: int
    step_hold_ms: int = 0
    hold_left_ms: int
    decided_by: tuple[str, ...] = ()
    new: VersionFigures | None = None
    old: VersionFigures | None = None
    evidence: str = ""

    @property
    def is_active(self) -> bool:
        """Whether the rollout has not ended."""
        return self.state in ACTIVE_STATES

    @property
    def needs_operator(self) -> bool:
        """Whether the rollout is paused, and its plan never rolls it back without an operator."""
        return self.state == "paused" and self.on_failure == "pause"

    def anonymous(self) -> Self:
        """Return the status without the names and URLs that only operators may see."""
        return replace(super().anonymous(), decided_by=())


class VersionShare(msgspec.Struct, frozen=True):
    """The calls that one running version gets, and the reason."""

    version: str
    """The version, or "" for the instances without one."""
    verdict: Verdict
    """Whether the version is accepted, is a canary or is rejected."""
    healthy: int
    """The number of healthy instances."""
    share: float
    """The percentage of the calls, if all instances have the same weight, zone and speed."""
    why: str
    """The reason for the share."""
    is_unmeasured: bool = False
    """Whether the version was accepted, although its canary was not measured or was skipped."""


class RolloutList(msgspec.Struct, frozen=True):
    """The latest rollout of each service that a client may see."""

    rollouts: list[RolloutStatus]
    """The active rollouts, and then those that have ended. Both are sorted by service."""
    has_more: bool
    """True if the list was too long and is incomplete."""


decode_rollout = msgspec.msgpack.Decoder(RolloutRequest).decode
decode_rollout_status = msgspec.msgpack.Decoder(RolloutStatus).decode
