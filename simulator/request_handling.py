"""Handle client requests on a simulated node."""

from collections.abc import Callable

import msgspec

from simulator.marks import Marks
from simulator.network_messages import Reply, Request
from simulator.oracle import Oracle
from waypost._base.protocol.native.commands import Origin, Outcome, Refused
from waypost._consensus.core.contract import Index
from waypost._server.catalog.state import Catalog
from waypost.errors import TimedOut, WaypostError
lazy from simulator.process import Process


class WaitingRead(msgspec.Struct, frozen=True, gc=False):
    """A read that is waiting for the node to apply a log index."""

    request: Request
    index: Index


class Requests:
    """The client requests that one process is handling.

    Writes and linearizable reads use the production code, which may forward them to another node.
    """

    def __init__(
        self, process: Process, oracle: Oracle, marks: Marks, reply: Callable[[Reply], None]
    ) -> None:
        self._process = process
        self._oracle = oracle
        self._marks = marks
        self._reply = reply
        self._last_request_id = 0
        self._requests: dict[int, Request] = {}
        self._reading = 0
        self._parked: list[WaitingRead] = []

    @property
    def waiting(self) -> int:
        """The number of requests that have no response yet."""
        return len(self._requests) + self._reading + len(self._parked)

    def take(self, request: Request) -> None:
        """Start handling a client's read or write request."""
        process = self._process
        match request.kind:
            case "read":
                self._parked.append(WaitingRead(request, request.seen))
                self.serve_parked()
            case "read_stale":
                fresh = process.member.status.fresh
                if fresh >= process.now - request.stale and process.applied >= request.seen:
                    self._serve(request)
                else:
                    self._marks.hit("stale read refused")
                    self._refuse(request, "refused")
            case "read_linear" | "read_key":
                self._reading += 1
                process.rounds.join(LinearRead(self, request, self._oracle.commit))
            case _:
                self._last_request_id += 1
                self._requests[self._last_request_id] = request
                origin = Origin(f"client-{request.client}", request.seq)
                process.writes.offer(request.part, self, self._last_request_id, origin)

    def serve_parked(self) -> None:
        """Respond to the reads whose index has been applied."""
        parked, self._parked = self._parked, []
        for reading in parked:
            if self._process.applied >= reading.index:
                self._serve(reading.request)
            else:
                self._parked.append(reading)

    def read_confirmed(self, request: Request, committed: Index) -> None:
        """Respond to a confirmed read. ``committed`` is the commit index when it started."""
        self._reading -= 1
        self._oracle.check_read(self._process.nid, self._process.applied, committed)
        self._serve(request)

    def read_refused(self, request: Request) -> None:
        """Refuse a read that could not be confirmed."""
        self._reading -= 1
        self._refuse(request, "refused")

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Respond to a committed write."""
        request = self._requests.pop(request_id)
        result = " ".join(outcome_text(request, outcome) for outcome in outcomes)
        self._reply(Reply(request.client, request.seq, request.attempt, "done", revision, result))

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Respond to a write that was rejected or whose outcome is unknown."""
        request = self._requests.pop(request_id)
        self._refuse(request, "unknown" if isinstance(error, TimedOut) else "refused")

    def _serve(self, request: Request) -> None:
        self._reply(read_at(self._process.catalog, request, self._process.applied))

    def _refuse(self, request: Request, outcome: str) -> None:
        leader = self._process.member.status.leader
        self._reply(Reply(request.client, request.seq, request.attempt, outcome, leader=leader))


class LinearRead:
    """A linearizable read that waits for its confirmation."""

    def __init__(self, requests: Requests, request: Request, committed: Index) -> None:
        self._requests = requests
        self._request = request
        self._committed = committed
        self._is_done = False

    def done(self) -> bool:
        """Return True if the read has completed."""
        return self._is_done

    def set_result(self, _: None, /) -> None:
        """Complete the read after it has been confirmed."""
        self._is_done = True
        self._requests.read_confirmed(self._request, self._committed)

    def set_exception(self, _: WaypostError, /) -> None:
        """Fail the read, because it could not be confirmed."""
        self._is_done = True
        self._requests.read_refused(self._request)


def outcome_text(request: Request, outcome: Outcome) -> str:
    """Return a command's error code, "no" for a failed compare-and-set, or "ok"."""
    if isinstance(outcome, Refused):
        return outcome.code
    return "no" if request.kind == "cas_key" and not outcome else "ok"


def read_at(catalog: Catalog, request: Request, applied: Index) -> Reply:
    """Build the response to a service or key read."""
    client, seq, attempt = request.client, request.seq, request.attempt
    if request.kind == "read_key":
        pair = catalog.keys.find(request.subject)
        value, revision = (pair.value.decode(), pair.revision) if pair is not None else ("", 0)
        return Reply(client, seq, attempt, "done", applied, value, revision=revision)
    records = catalog.service(request.subject) or {}
    instances = tuple(
        (record.instance.id, str(record.instance.port), record.health)
        for _, record in sorted(records.items())
    )
    return Reply(client, seq, attempt, "done", applied, instances=instances)
