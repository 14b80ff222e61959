"""Simulated clients that retry requests and record the responses for the checkers.

Each client has one request in flight. It follows leader hints and tries another node after a
timeout. A retried write keeps its origin, so it takes effect only once. A client that has waited
too long gives up and is replaced by a new client.
"""

from collections.abc import Callable, Mapping
from random import Random
from typing import Protocol

import msgspec

from simulator.checkers.models import OK, UNKNOWN
from simulator.checkers.operations import Operation, Result
from simulator.marks import Marks
from simulator.network_messages import Reply, Request
from simulator.plan import MS, Setting, Task
from simulator.workload import UNCHECKED_OPERATIONS, Work, subject
from waypost._base.protocol.native.commands import Origin, encode_part
from waypost._consensus.core.contract import Index, Nid, Ns
from waypost.errors import UnknownInstance, UnknownService

ATTEMPT: Ns = 120 * MS
"""Timeout of one attempt. It is shorter than an election, so retries overlap with leader changes.
"""
PAUSE: Ns = 10 * MS
"""Delay before retrying a rejected request, so that a client does not spin during an election."""
LATE: Ns = 400 * MS
"""A task that is overdue by more than this is skipped, so that no backlog builds up."""
STALE_ATTEMPTS = 4
"""Maximum attempts for a bounded-staleness read, which no node may be able to serve."""
STALE: tuple[Ns, ...] = (20 * MS, 100 * MS, 500 * MS)
"""Staleness limits for reads, from less than a heartbeat interval to several election timeouts."""
_KINDS = {
    "set_health": "health",
    "read": "resolve",
    "read_stale": "resolve",
    "read_linear": "resolve",
    "put_key": "write",
    "set_key": "write",
    "drop_key": "write",
    "cas_key": "cas",
    "read_key": "read",
}
"""Maps task kinds to the operation names that the checkers use."""


class ClientEnvironment(Protocol):
    """The parts of the simulation that a client uses."""

    def call(self, at: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function at a given time."""
        ...

    def send(self, client: int, machine: int, request: Request) -> None:
        """Send a request to a machine."""
        ...

    def machine_of(self, nid: Nid) -> int | None:
        """Return the machine of a node, or None if the node no longer exists."""
        ...


class HistoryRecorder:
    """Records the operations of all clients, with their origins."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.origins: list[Origin] = []

    def write(self, origin: Origin, operation: Operation) -> None:
        """Add an operation."""
        self.operations.append(operation)
        self.origins.append(origin)

    def settled(self, places: Mapping[Origin, Index]) -> list[Operation]:
        """Return the history, adding log indexes to operations that never returned.

        Such an operation is omitted if it is not in the log.
        """
        retained: list[Operation] = []
        for operation, origin in zip(self.operations, self.origins, strict=True):
            if operation.back is not None:
                retained.append(operation)
            elif (index := places.get(origin)) is not None:
                retained.append(msgspec.structs.replace(operation, index=index))
        return retained


class SimulatedClient:
    """A client with at most one request in flight."""

    def __init__(
        self,
        number: int,
        setting: Setting,
        tasks: list[Task],
        rng: Random,
        environment: ClientEnvironment,
        marks: Marks,
        recorder: HistoryRecorder,
    ) -> None:
        self._number = number
        self._gives_up_after = setting.client_timeout
        # Faster retries than the disks can commit would build a backlog that never drains.
        self._timeout = ATTEMPT + 2 * setting.slow_sync
        self._machines = setting.members + setting.spares
        self._tasks = tasks[::-1]
        self._rng = rng
        self._environment = environment
        self._marks = marks
        self._recorder = recorder
        self._incarnation = 0
        self._is_ending = False
        self._request: Request | None = None
        self._task: Task | None = None
        self._machine = 0
        self._called: Ns = 0
        self._seq = 0
        self._seen: Index = 0
        self._work = Work(number)
        self._args: tuple[str, ...] = ()

    @property
    def id(self) -> int:
        """The current client id. It changes when the client gives up and is replaced."""
        return self._incarnation * 100 + self._number

    @property
    def is_idle(self) -> bool:
        """True if no request is in flight and no tasks are left."""
        return self._request is None and not self._tasks

    def start(self) -> None:
        """Start with the first task."""
        self._next(0)

    def end(self) -> None:
        """Drop the remaining tasks, and retry the current request on each machine in turn."""
        self._tasks.clear()
        self._is_ending = True

    def _next(self, now: Ns) -> None:
        while self._tasks and self._tasks[-1].at < now - LATE:
            self._tasks.pop()
        if self._tasks:
            task = self._tasks.pop()
            self._task = task
            self._environment.call(max(now + MS // 10, task.at), lambda at: self._begin(at, task))

    def _begin(self, now: Ns, task: Task) -> None:
        if self._is_ending:
            return
        self._seq += 1
        self._called = now
        self._machine = task.machine
        commands, self._args = self._work.commands(task, self._seq)
        self._request = Request(
            self.id,
            self._seq,
            0,
            task.kind,
            encode_part(commands) if commands else b"",
            subject(task),
            self._seen,
            STALE[task.instance % len(STALE)] if task.kind == "read_stale" else 0,
        )
        self._attempt(now)

    def _attempt(self, now: Ns) -> None:
        request = self._request
        assert request is not None
        attempt = request.attempt + 1
        self._request = Request(
            request.client,
            request.seq,
            attempt,
            request.kind,
            request.part,
            request.subject,
            request.seen,
            request.stale,
        )
        if attempt > 1:
            self._marks.hit("client retried")
        self._environment.send(self._number, self._machine, self._request)
        until = now + self._timeout
        self._environment.call(until, lambda at: self._overdue(at, request.seq, attempt))

    def _overdue(self, now: Ns, seq: int, attempt: int) -> None:
        request = self._request
        if request is None or (request.seq, request.attempt) != (seq, attempt):
            return
        if not self._is_ending and now - self._called > self._gives_up_after:
            self._give_up(now)
            return
        self._machine = self._next_machine(leader=None)
        self._attempt(now)

    def _next_machine(self, leader: int | None) -> int:
        if self._is_ending:
            # Random choices could miss the repaired machines until the run's time is up. So could
            # hints, because a partitioned learner keeps naming the last leader that it knew.
            return (self._machine + 1) % self._machines
        return self._rng.randrange(self._machines) if leader is None else leader

    def reply(self, now: Ns, reply: Reply) -> None:
        """Handle a response."""
        request = self._request
        if request is None or (request.client, request.seq) != (reply.client, reply.seq):
            return
        if reply.outcome == "done":
            # Accept a response to any attempt, because all attempts are the same request.
            self._done(now, request, reply)
        elif request.kind == "read_stale" and request.attempt >= STALE_ATTEMPTS:
            # No node is fresh enough. A real client would get an error.
            self._marks.hit("stale read abandoned")
            self._request = None
            self._next(now)
        elif reply.attempt == request.attempt:
            leader = self._environment.machine_of(reply.leader) if reply.leader else None
            self._machine = self._next_machine(leader)
            seq, attempt = request.seq, request.attempt
            self._environment.call(now + PAUSE, lambda at: self._retry(at, seq, attempt))

    def _retry(self, now: Ns, seq: int, attempt: int) -> None:
        request = self._request
        if request is not None and (request.seq, request.attempt) == (seq, attempt):
            if not self._is_ending and now - self._called > self._gives_up_after:
                self._give_up(now)
            else:
                self._attempt(now)

    def _done(self, now: Ns, request: Request, reply: Reply) -> None:
        is_read = not request.part
        self._note(request, now, _result(request, reply), reply.index)
        self._learn(request, reply)
        self._seen = max(self._seen, reply.index)
        self._request = None
        self._marks.hit(f"{request.kind} done")
        if not is_read and reply.result != OK:
            self._marks.hit(f"write {reply.result}")
        self._next(now)

    def _learn(self, request: Request, reply: Reply) -> None:
        if request.kind == "read_key":
            self._work.saw(request.subject, reply.result, reply.revision)
        elif request.kind == "set_key" and reply.result == OK:  # The index is the new revision.
            self._work.saw(request.subject, self._args[-1], reply.index)

    def _give_up(self, now: Ns) -> None:
        request = self._request
        assert request is not None
        self._marks.hit("client gave up")
        self._note(request, None, None, None)
        self._request = None
        self._incarnation += 1
        self._seq = 0
        self._seen = 0
        self._next(now)

    def _note(self, request: Request, back: Ns | None, result: Result, index: Index | None) -> None:
        if request.kind in UNCHECKED_OPERATIONS:
            return
        stale = {"read": None, "read_stale": request.stale}.get(request.kind, 0)
        self._recorder.write(
            Origin(origin_name(request.client), request.seq),
            Operation(
                origin_name(request.client),
                request.subject,
                _KINDS.get(request.kind, request.kind),
                self._args,
                result,
                self._called,
                back,
                index,
                stale=stale,
            ),
        )


def _result(request: Request, reply: Reply) -> Result:
    """Return a result in the form that the checkers expect."""
    if request.part or request.kind == "read_key":
        is_unknown = reply.result in (UnknownService.code, UnknownInstance.code)
        return UNKNOWN if is_unknown else reply.result
    return reply.instances


def origin_name(client: int) -> str:
    """Return the client id that appears in the origins of a client's writes."""
    return f"client-{client}"
