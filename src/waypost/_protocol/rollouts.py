"""The requests that control a rollout, and the status that they return."""

from typing import Final, Literal

import msgspec

from waypost._protocol.routing import ACTIVE_STATES, RolloutState
from waypost._protocol.traffic import TrafficSource
from waypost.model import ServiceName

STEPS_DEFAULT: Final = (1.0, 10.0, 50.0, 100.0)
"""The default shares of the new version. The first is small, so a bad version does little harm."""
HOLD_MS_DEFAULT: Final = 120_000
"""The default duration of a step. At 200 calls per second, the first step then sees 240 calls."""

RolloutAction = Literal["status", "start", "pause", "resume", "abort"]


class RolloutRequest(msgspec.Struct, frozen=True, array_like=True):
    """An action on the rollout of a service. Only "start" uses the fields after ``action``."""

    service: ServiceName
    action: RolloutAction
    version: str = ""
    steps: tuple[float, ...] = STEPS_DEFAULT
    hold_ms: int = HOLD_MS_DEFAULT


class VersionFigures(msgspec.Struct, frozen=True):
    """The calls to a version during the current step of a rollout.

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


class RolloutStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a service's latest rollout.

    Attributes:
        service: The service name.
        version: The version that is being rolled out.
        state: "running", "paused", "completed", "rolled_back" or "aborted".
        why: The reason for the state, or "" while the rollout is running.
        waiting: The reason why a running rollout cannot take its next step, or "".
        steps: The shares of the new version, in percent.
        step: The index of the current or last step.
        shares: The current percentage of each version.
        started_ms: The cluster time at which the rollout started, in milliseconds.
        hold_ms: The minimum duration of each step.
        hold_left_ms: The rest of that duration in the current step.
        disputed_by: The identity whose unconfirmed reports have paused the rollout. It is empty
            unless the client may operate the service.
        new: The calls to the new version, or None after the rollout has ended.
        old: The calls to the old versions, or None after the rollout has ended.
    """

    service: ServiceName
    version: str
    state: RolloutState
    why: str
    waiting: str = ""
    steps: tuple[float, ...]
    step: int
    shares: dict[str, float]
    started_ms: int
    hold_ms: int
    hold_left_ms: int
    disputed_by: str = ""
    new: VersionFigures | None = None
    old: VersionFigures | None = None

    @property
    def is_active(self) -> bool:
        """Whether the rollout has not ended."""
        return self.state in ACTIVE_STATES
