"""The list of a node's current problems, from which all health signals derive.

``waypost status``, ``doctor``, ``/readyz``, the ``waypost_problems`` metric, the console
and the log all read this list, so they cannot disagree. To report a new failure, add a ``Finder``.

The list is computed from its finders whenever it is read, so a problem disappears as soon as its
cause does. A finder that raises an exception is itself reported as a problem.

Only the state machine and its storage may stop a node. Every other unexpected exception ends in
``Problems.crashed``.

A node that is cut off may have an empty or outdated catalog, so its finders must not report
problems that they derive from the catalog.
"""

import asyncio
import logging
import time
import traceback
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from waypost._base.os.log_limit import LogLimit
from waypost._base.protocol.problems import NodeProblem, Severity
from waypost.errors import WaypostError
from waypost.model._names import command_argument

log = logging.getLogger("waypost.server")

# A function that returns the current problems of one component. It must be cheap to call.
Finder = Callable[[], Iterable[NodeProblem]]

# A function that returns True if the reader of the problems may see a service or an identity.
Shows = Callable[[str], bool]

# A finder that receives a test for the services that the reader may see, and one for the
# identities. The second is None if the reader may see no private details.
FilteredFinder = Callable[[Shows, Shows | None], Iterable[NodeProblem]]

# How often the list is checked for changes to log. After a change, half of that time applies. A
# problem is logged once two consecutive checks have found it, so a normal election is not logged.
LOG_EVERY_NS: Final = 1_000_000_000

# How long a node waits before it logs problems, because its peers may still be starting too.
STARTING_NS: Final = 3_000_000_000

# The maximum number of names in a message, which keeps the message on a few lines.
NAMES_MAX: Final = 5

# The most problems of one kind and cause that `itemized` names. The nodes exchange all of them.
ITEMIZED_MAX: Final = 200

# How many names get a problem of their own, before a summary stands for the others.
_SINGLES_MAX: Final = ContextVar("single problems", default=NAMES_MAX)

# The number of logged events that are retained. It covers several outages in little memory.
RECENT_MAX: Final = 200

# The minimum time between the tracebacks of a component, which may fail at every write.
CRASH_LOG_EVERY_S: Final = 60.0

_ORDER: Final = {"critical": 0, "error": 1, "warning": 2}
_SELF_CHECK: Final = "self-check"
_LIST_SERVICES: Final = "waypost list services --namespace /"
# The subject of these kinds is a cause, which can change while the problem lasts.
_WITH_CAUSE: Final = (
    "ServiceDown",
    "ServiceDegraded",
    "MtlsNotEnforced",
    "AgentDown",
    "LoginFailing",
)
# The kinds that can take the place of a kind, although nothing has been repaired.
_SUCCESSORS: Final = {
    "MemberBehind": ("MemberDown",),
    "ClockSkew": ("MemberDown",),
    "DiskLow": ("DiskFull",),
    "ServiceDown": ("CallsFailing",),
    "ServiceDegraded": ("ServiceDown", "CallsFailing"),
    "CallsFailing": ("ServiceDown",),
    "WorkerDegraded": ("WorkerDown",),
    "JobFailed": ("JobOverdue",),
    "JobOverdue": ("JobFailed",),
    "RolloutPaused": ("RolloutStuck", "RolloutRolledBack"),
    "RolloutStuck": ("RolloutPaused", "RolloutRolledBack"),
    "MtlsUnconfirmed": ("MtlsNotEnforced",),
    "MtlsNotEnforced": ("MtlsUnconfirmed",),
}


class ProblemEvent(msgspec.Struct, frozen=True):
    """The beginning or the end of a problem."""

    ago_s: float
    is_resolved: bool
    problem: NodeProblem


class CommonCause(Protocol):
    """A fault that explains several problems, which only operators may see."""

    @property
    def degraded(self) -> Container[str]:
        """The services and workers that are degraded only because of this fault."""
        ...

    def merged_into(self, problems: Iterable[NodeProblem]) -> list[NodeProblem]:
        """Return the problems together with this fault."""
        ...


class _Key(NamedTuple):
    """Identifies a problem and its cause across checks, even if its message changes."""

    kind: str
    subject: str
    service: str


class Trouble(NamedTuple):
    """Identifies a problem across checks, even if its cause changes."""

    kind: str
    affected: str

    def is_among(self, troubles: Iterable[Trouble]) -> bool:
        """Return True if the problem may go on as one of these. A summary has no name."""
        kinds = (self.kind, *_SUCCESSORS.get(self.kind, ()))
        return any(
            other.kind in kinds and self.affected in ("", other.affected) for other in troubles
        )


class _LoggedEvent(NamedTuple):
    at_ns: int
    problem: NodeProblem
    is_resolved: bool


def _shows_all(_name: str) -> bool:
    return True


class Problems:
    """Collects the problems of a node, and logs when each one begins and ends.

    There are four lists of finders, which differ in who sees their problems:

    - Readiness finders are public, and their critical problems make the node unready.
    - Public finders are shown to every reader.
    - Private finders are shown only to operators.
    - Filtered finders decide for themselves, based on the services that the reader may see.
    """

    def __init__(self, now_ns: int) -> None:
        self._readiness: list[Finder] = []
        # The problem of each component that has raised an unexpected exception, by name.
        self.crashes: dict[str, NodeProblem] = {}
        self._crash_log = LogLimit(1, CRASH_LOG_EVERY_S)
        self._public: list[Finder] = [self.crashes.values]
        self._private: list[Finder] = []
        self._filtered: list[FilteredFinder] = []
        self.common_cause: Callable[[], CommonCause | None] = lambda: None

        self._log_at_ns = now_ns + STARTING_NS  # The time of the next check for problems to log.
        self._seen: set[_Key] = set()  # The problems that the previous check found.
        self._logged: set[_Key] = set()  # The current problems whose messages have been logged.
        # The problems whose beginning has been logged, but not yet their end.
        self._open: dict[Trouble, NodeProblem] = {}
        self._gone: set[Trouble] = set()  # The open problems that the previous check did not find.
        self._recent: deque[_LoggedEvent] = deque(maxlen=RECENT_MAX)

    def add(self, finder: Finder, *, is_private: bool = False) -> None:
        """Add a finder of errors and warnings.

        Set ``is_private`` if the messages name services or clients, which only operators may see.
        """
        (self._private if is_private else self._public).append(finder)

    def add_filtered(self, finder: FilteredFinder) -> None:
        """Add a finder that reports only on the services that the reader may see."""
        self._filtered.append(finder)

    def add_readiness(self, finder: Finder) -> None:
        """Add a finder that may also return critical problems, which make the node unready."""
        self._readiness.append(finder)

    def add_permanent(self, problem: NodeProblem) -> None:
        """Add a problem that lasts until the node restarts."""
        self.add(lambda: [problem])

    def crashed(self, name: str, error: BaseException) -> None:
        """Log a component's unexpected exception, and report it until the node restarts."""
        if self._crash_log.admit((name, type(error)), time.monotonic()):
            log.error("The %s failed unexpectedly.", name, exc_info=error)
        message = (
            f"The {name} failed with an unexpected {type(error).__name__}, so its results may be "
            "out of date. Restart this node, and report the error in its log as a bug."
        )
        self.crashes[name] = NodeProblem("ComponentDown", "error", message, name)

    def guard[*Args](self, callback: Callable[[*Args], object], *args: *Args) -> bool:
        """Run a callback. If it raises an exception, report that and return False."""
        try:
            callback(*args)
        except Exception as error:  # noqa: BLE001 - the other callbacks must still run
            function = getattr(callback, "func", callback)  # Unwrap a ``partial``.
            self.crashed(f"callback {getattr(function, '__qualname__', 'object')}", error)
            return False
        return True

    def handle_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report an exception that has reached the event loop, unless an outage can explain it."""
        error = context.get("exception")
        if isinstance(error, Exception) and not _is_from_an_outage(error):
            self.crashed("background work", error)
        else:
            loop.default_exception_handler(context)

    def watch(self, task: asyncio.Task[None], name: str) -> asyncio.Task[None]:
        """Report a problem if a background task ends with an exception. Return the task."""

        def check(_: object) -> None:
            if task.cancelled():
                return
            error = task.exception()
            if error is not None:
                self.crashed(name, error)

        task.add_done_callback(check)
        return task

    def current(self, *, with_private: bool = True, shows: Shows = _shows_all) -> list[NodeProblem]:
        """Return the current problems, the most severe first.

        ``with_private`` is for a reader that may inspect all services, and so sees all identities.
        """
        private = self._private if with_private else ()
        cause = self.common_cause() if with_private else None
        shows_identity = _shows_all if with_private else None
        filtered = [partial(finder, shows, shows_identity) for finder in self._filtered]
        if cause is not None:
            filtered = [partial(_unexplained, finder, shows, cause) for finder in self._filtered]

        problems = _collect((*self._readiness, *self._public, *filtered, *private))
        if cause is not None:
            problems = cause.merged_into(problems)
        return by_severity(problems)

    def itemized(self) -> list[NodeProblem]:
        """Return the current problems, with a problem for each name instead of a summary."""
        with _SINGLES_MAX.set(ITEMIZED_MAX):
            return self.current()

    def of_service(self, name: str, shows_identity: Shows | None = None) -> list[NodeProblem]:
        """Return the current problems that name a service, the most severe first.

        They have private details only if ``shows_identity`` is given.
        """

        def is_this_service(service: str) -> bool:
            return service == name

        finders = (partial(finder, is_this_service, shows_identity) for finder in self._filtered)
        return by_severity(_collect(finders))

    def of_readiness(self) -> list[NodeProblem]:
        """Return the problems of the readiness finders."""
        return _collect(self._readiness)

    def critical(self) -> NodeProblem | None:
        """Return the first problem that makes the node unready, or None if the node is ready."""
        problems = self.of_readiness()
        return next((problem for problem in problems if problem.severity == "critical"), None)

    def recent(self, now_ns: int) -> list[ProblemEvent]:
        """Return the latest events that were logged, the oldest first."""
        return [
            ProblemEvent((now_ns - event.at_ns) / 1e9, event.is_resolved, event.problem)
            for event in self._recent
        ]

    def tick(self, now_ns: int) -> None:
        """Log the problems that have begun or ended."""
        if now_ns < self._log_at_ns:
            return
        self._log_at_ns = now_ns + LOG_EVERY_NS

        # The order is reversed, so that the most severe of the problems with one key remains.
        current = {
            _Key(problem.kind, problem.subject, problem.service): problem
            for problem in reversed(self.current())
        }

        # A problem has begun once both this check and the previous one have found it.
        for key, problem in current.items():
            if key in self._seen and key not in self._logged:
                self._logged.add(key)
                self._open[trouble_of(problem)] = problem
                self._recent.append(_LoggedEvent(now_ns, problem, is_resolved=False))
                step = f" Run: {problem.command}" if problem.command else ""
                log.warning("%s: %s%s", problem.kind, problem.message, step)

        self._logged &= current.keys() | self._seen
        self._seen = set(current)

        # A problem has ended once both this check and the previous one have found no sign of it.
        gone = self.gone(self._open, current.values())
        for trouble in sorted(gone & self._gone):
            problem = self._open.pop(trouble)
            self._recent.append(_LoggedEvent(now_ns, problem, is_resolved=True))
            name = trouble.affected and (problem.service or problem.subject)
            log.warning("Resolved %s%s.", problem.kind, f": {name}" if name else "")
        self._gone = gone & self._open.keys()
        if self._gone or self._seen != self._logged:
            self._log_at_ns = now_ns + LOG_EVERY_NS // 2

    def gone(
        self, earlier: Mapping[Trouble, NodeProblem], current: Iterable[NodeProblem]
    ) -> set[Trouble]:
        """Return the earlier problems that do not go on, with any cause or under another kind."""
        found = set(map(trouble_of, current))
        gone = {trouble for trouble in earlier if not trouble.is_among(found)}
        if not gone or Trouble("ComponentDown", _SELF_CHECK) in found:
            return set()

        if Trouble("NoQuorum", "") in found:  # The node does not know how the clients are doing.
            return {trouble for trouble in gone if earlier[trouble].scope == "registry"}
        if self.common_cause() is not None:  # The problem of a silent machine covers its replicas.
            gone = {trouble for trouble in gone if trouble.kind != "ReplicaMissing"}

        return {trouble for trouble in gone if not self._is_hidden(trouble)}

    def _is_hidden(self, trouble: Trouble) -> bool:
        """Return True if a service's problem goes on inside a summary or a common cause."""
        problems = self.of_service(trouble.affected) if trouble.affected else []
        return trouble.is_among(map(trouble_of, problems))


def affected_by(problem: NodeProblem) -> str:
    """Return the name of the service, member or other thing that has a problem, or else ""."""
    if problem.service or problem.kind in _WITH_CAUSE:
        return problem.service
    if problem.kind in ("MemberDown", "MemberBehind", "ClockSkew"):
        return problem.subject.partition(" at ")[0]  # The address and a witness may follow.
    return problem.subject


def trouble_of(problem: NodeProblem) -> Trouble:
    return Trouble(problem.kind, affected_by(problem))


def summaries_in(problems: Sequence[NodeProblem]) -> list[NodeProblem]:
    """Return the problems that stand for the services or programs beyond the first few."""
    named = {problem.kind for problem in problems if affected_by(problem)}
    return [
        problem
        for problem in problems
        if problem.scope == "clients" and problem.kind in named and not _is_named(problem)
    ]


def _is_named(problem: NodeProblem) -> bool:
    """Return True unless a problem lacks a name, or has only a cause in its place."""
    lists_services = problem.command == _LIST_SERVICES
    return bool(affected_by(problem)) and not lists_services


def by_severity(problems: Iterable[NodeProblem]) -> list[NodeProblem]:
    """Return the problems with the most severe first, and otherwise in their order."""
    return sorted(problems, key=lambda problem: _ORDER[problem.severity])


def report_to_loop(error: Exception) -> None:
    """Report a callback's exception from code that does not know its node."""
    context = {"message": "Exception in a callback", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


def listed(names: Sequence[str]) -> str:
    """Join the first few names for a message, and count the others."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


def split_for_summary(names: list[str]) -> tuple[list[str], list[str]]:
    """Return the first names, which get a problem each, and the others, which share one."""
    count = _SINGLES_MAX.get()
    return names[:count], names[count:]


def per_service(
    kind: str,
    severity: Severity,
    subject: str,
    message: str,
    notes: dict[str, str],
    rank: Callable[[str], int] = lambda _: 0,
) -> Iterable[NodeProblem]:
    """Yield a problem for each of the first few affected services, and one for all the others.

    Args:
        kind: The kind of all the problems.
        severity: Their severity.
        subject: Their subject.
        message: A format string, such as "{0} is down. Restart {1}." ``{0}`` becomes the service's
            name followed by its note, and ``{1}`` becomes the name as a command-line argument. The
            problem for the other services uses only the text up to the first period, with their
            names as ``{0}``. That sentence must therefore not contain ``{1}``.
        notes: A short remark, or "", for each affected service.
        rank: Returns the sort key of a service. The lowest ranks get problems of their own.
    """
    singles, others = split_for_summary(sorted(notes, key=lambda name: (rank(name), name)))
    for name in singles:
        argument = command_argument(name)
        text = message.format(f"{name} {notes[name]}".strip(), argument)
        command = f"waypost describe {argument}"
        yield NodeProblem(kind, severity, text, subject, name, command, scope="clients")

    if others:
        first_sentence, _, _ = message.partition(".")
        text = first_sentence.format(listed(others)) + "."
        yield NodeProblem(kind, severity, text, subject, command=_LIST_SERVICES, scope="clients")


def _is_from_an_outage(error: Exception) -> bool:
    if isinstance(error, RuntimeError) and "the handler is closed" in str(error):
        # uvloop's TLS layer can write to a connection that has just ended. That affects only the
        # connection, unless the error has also interrupted other code.
        frames = traceback.walk_tb(error.__traceback__)
        return all(frame.f_code.co_filename.startswith("uvloop/") for frame, _ in frames)
    return isinstance(error, OSError | WaypostError)


def _unexplained(finder: FilteredFinder, shows: Shows, cause: CommonCause) -> Iterable[NodeProblem]:
    """Yield a finder's problems, without the warnings that a common cause explains."""
    # One problem may summarize several services, so the finder must see the two groups apart.
    yield from finder(lambda name: shows(name) and name not in cause.degraded, _shows_all)
    for problem in finder(lambda name: shows(name) and name in cause.degraded, _shows_all):
        if problem.is_failure or problem.kind not in ("ServiceDegraded", "WorkerDegraded"):
            yield problem


def _collect(finders: Iterable[Finder]) -> list[NodeProblem]:
    problems: list[NodeProblem] = []
    for finder in finders:
        try:
            problems += finder()
        except Exception as error:
            log.debug("A problem source raised an exception.", exc_info=True)
            message = f"The node failed to check its own health ({error!r}). Report this as a bug."
            problems.append(NodeProblem("ComponentDown", "error", message, _SELF_CHECK))
    return problems
