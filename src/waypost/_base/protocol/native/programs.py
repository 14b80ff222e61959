"""The states of workers and jobs, as the diagnostic requests return them."""

from typing import Final, Literal

import msgspec

# The number of running copies that the registry records for one worker or job.
REPLICAS_MAX: Final = 100

# The failure of a program that was asked to stop, and took too long. It is no crash.
KILLED_AT_STOP: Final = "was killed, because it had not stopped within its drain"
# The failure of a singleton that `waypost run` has stopped to keep it single. It is no crash.
LOST_LOCK: Final = "was stopped, because it had lost its lock"
LOST_LOCK_CODE: Final = 76  # The exit code of `waypost run` then, as of `waypost lock`.

_OVER_MEMORY: Final = "exceeded its memory limit"
MEMORY_ADVICE: Final = "Raise its memory in the file and deploy, or make it use less."

ProgramState = Literal[
    "running", "degraded", "down", "absent", "succeeded", "failed", "overdue", "never ran"
]
Role = Literal["active", "standby", "unknown"]


class ProgramRun(msgspec.Struct, frozen=True, gc=False):
    """One process of a worker or a job."""

    id: str
    host: str
    version: str
    state: Literal["running", "ended", "failed", "lost"]
    """A run is ``lost`` if its ``waypost run`` has disappeared without reporting the end."""
    time_ms: int
    """The Unix time of the end, or of the start if the run is running or lost."""
    exit_code: int | None
    """The exit code, which is 128 + N after signal N, or None if it is not known."""
    failure: str
    """How the run has failed, such as "exited with code 3", or "" if it has not."""
    is_standby: bool = False
    """Whether the run is a singleton worker's, and waits for the lock to start the program."""
    is_unconfirmed: bool = False
    """Whether the run is a singleton worker's, and the node cannot tell if it still has its role.

    That is so if the node has no quorum, or has lost contact with the run or with the run's node.
    """

    @property
    def role(self) -> Role:
        """The role of a singleton worker's running replica."""
        return role_of(is_standby=self.is_standby, is_unconfirmed=self.is_unconfirmed)


class ProgramHealth(msgspec.Struct, frozen=True):
    """The state of a declared worker or job."""

    name: str
    kind: Literal["worker", "job"]
    state: ProgramState
    """The state of the worker or the job.

    A worker is ``running`` if it has at least its minimum of replicas. It is ``degraded`` if it has
    fewer, or if one of several replicas keeps crashing. It is ``down`` if it has no replica, or
    only one that keeps crashing. It is ``absent`` if it has no replica but that is no problem, as
    during a restart. Only the active replica of a singleton counts.

    A job has ``succeeded`` or ``failed`` according to its latest run that has ended, or it ``never
    ran``. It is ``overdue`` while a run is still going although the next one is due.

    A worker or a job that a deploy has paused is ``absent``.
    """
    why: str
    """Sentences that explain a problem or a pause, or "" if there is none."""
    running: int
    """The number of processes that run now."""
    min_instances: int | None
    """The declared minimum of a worker's replicas, or None for a job."""
    runs: list[ProgramRun]
    """Some running processes and the latest run that has ended.

    If the request names this program, the list has all recorded runs instead. The running ones come
    first, and the others follow with the latest first.
    """
    is_singleton: bool = False
    """Whether the program runs on at most one machine at a time."""
    is_missed: bool = False
    """Whether a scheduled run of the job has not started. It is then ``overdue`` or ``failed``."""
    is_paused: bool = False
    """Whether the program has ``replicas = 0`` and no process. It is then ``absent``."""
    label: str = ""
    """The state for people: ``missed``, ``paused``, ``unknown``, or ``state``.

    A singleton worker is ``unknown`` instead of ``running`` if its active run is unconfirmed.
    """

    def __post_init__(self) -> None:
        # Decoding runs this too, which completes the response of a node that sends no label.
        label = self.label or self.state
        if self.is_missed:
            label = "missed"
        elif self.is_paused:
            label = "paused"
        elif label == "running" and any(r.is_unconfirmed and not r.is_standby for r in self.runs):
            label = "unknown"
        msgspec.structs.force_setattr(self, "label", label)


class ProgramList(msgspec.Struct, frozen=True):
    """The declared workers and jobs."""

    programs: list[ProgramHealth]
    """The programs in the order of their names, those with a problem first."""


def role_of(*, is_standby: bool, is_unconfirmed: bool) -> Role:
    """Return the role of a singleton worker's replica, as it is shown to people."""
    if is_unconfirmed:
        return "unknown"
    return "standby" if is_standby else "active"


def has_crashed(failure: str) -> bool:
    """Return True if a worker's failure is its own, and not the result of a stop."""
    return failure not in ("", KILLED_AT_STOP, LOST_LOCK)


def singleton_key(name: str) -> str:
    """Return the key of a singleton's lock. Both are in one namespace, which ``name`` omits."""
    return f"waypost/singleton/{name}"


def holder_name(name: str, run_id: str) -> str:
    """Return the program's name in a singleton's lock, which tells the registry the active run."""
    # The id comes first, because a long name is cut.
    return f"run {run_id} of {name}"


def memory_failure(limit: str) -> str:
    """Return the failure of a program that was killed at a memory limit, such as "500M"."""
    return f"{_OVER_MEMORY} of {limit}, and was killed"


def is_memory_failure(text: str) -> bool:
    """Return True if a text contains a ``memory_failure``."""
    return _OVER_MEMORY in text


def not_a_service(name: str, kind: str) -> str:
    """Build the error message for an attempt to use a worker or a job as a service."""
    return (
        f"{name!r} is a {kind}, which has no address. Use the name of a service, or see "
        f"'waypost list {kind}s'."
    )
