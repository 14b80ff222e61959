"""Tests for writes that the log rejects, and for writes forwarded by other nodes."""

from collections.abc import Callable
from functools import partial

from waypost._base.protocol.native.commands import (
    Attach,
    Deregister,
    DropKey,
    Origin,
    Outcome,
    PutKey,
    Refused,
    Transact,
    encode_part,
)
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.queue import GATHER_S, RETRY_S, WriteQueue
from waypost._server.registry.writes.replica import Replica
from waypost._server.transport.peer_frames import (
    FORWARD,
    FORWARD_FAILED,
    FORWARDED,
    Forward,
    decode_forward_failed,
    decode_forwarded,
    encode,
)
from waypost.errors import Unavailable, WaypostError


class RefusingLog:
    """A leader that refuses every write, as in a handover. It also fakes the timers and owner."""

    is_busy = False
    can_append = True
    leader_nid = 1

    def __init__(self) -> None:
        self.refused = 0
        self.soon: list[Callable[[], None]] = []
        self.later: list[Callable[[], None]] = []
        self.replica = Replica(Catalog())
        self.writes = WriteQueue(self.replica, lambda: 0, lambda: 0, self, self.send)
        self.sent: list[tuple[int, int, bytes]] = []

    def append(self, payload: bytes, request_id: int) -> None:
        self.refused += 1
        self.writes.on_batch_refused(
            request_id, Unavailable("handover in progress"), is_certain=True
        )
        self.writes.on_entries_applied()

    def send(self, nid: int, kind: int, body: bytes) -> bool:
        self.sent.append((nid, kind, body))
        return True

    def barrier(self, request_id: int) -> None:
        raise AssertionError(request_id)

    def time(self) -> float:
        return 0.0

    def call_soon(self, callback: Callable[[], None], /) -> None:
        self.soon.append(callback)

    def call_later(self, delay_s: float, callback: Callable[[], None], /) -> RefusingLog:
        assert delay_s == RETRY_S
        self.later.append(callback)
        return self

    def cancel(self) -> None:
        raise AssertionError("No timer should be canceled.")

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        raise AssertionError(request_id)

    def failed(self, request_id: int, error: WaypostError) -> None:
        raise error

    def run(self) -> None:
        while self.soon:
            self.soon.pop(0)()


def test_repeated_rejections_do_not_multiply_retries() -> None:
    log = RefusingLog()
    log.writes.on_log_changed(log)
    for seq in range(1, 5):  # A transaction ends its entry, so this makes four entries.
        commands = [Transact([DropKey("a")])]
        log.writes.offer(encode_part(commands), log, seq, Origin("c", seq))
    log.run()

    for _ in range(10):
        log.refused = 0
        due, log.later = log.later, []
        for each in due:
            each()
            log.run()
        assert log.refused == 4


class LeadingLog(RefusingLog):
    """A leader that accepts every write."""

    def __init__(self) -> None:
        super().__init__()
        self.appended: list[tuple[bytes, int]] = []

    def append(self, payload: bytes, request_id: int) -> None:
        self.appended.append((payload, request_id))


class GatheringLog(LeadingLog):
    """A leader whose timers end the gathering of sessions."""

    def call_later(self, delay_s: float, callback: Callable[[], None], /) -> GatheringLog:
        assert delay_s == GATHER_S
        self.later.append(callback)
        return self

    def cancel(self) -> None:
        self.later.pop()

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        pass

    def attach(self, *sessions: str) -> None:
        """Attach sessions in one iteration of the event loop."""
        for session in sessions:
            part = encode_part([Attach(session, "a", 1_000, 0)])
            self.writes.gather(session, partial(self.writes.offer, part, self, 1))
        self.run()


def test_clients_that_connect_one_by_one_do_not_wait() -> None:
    log = GatheringLog()
    log.writes.on_log_changed(log)

    for session in "abc":
        log.attach(session, session)  # The second call stands for the client's first write.
        log.replica.committed(len(log.appended), *log.appended[-1])

    assert (len(log.appended), log.later) == (3, [])


def test_sessions_share_an_entry_while_many_clients_connect() -> None:
    log = GatheringLog()
    log.writes.on_log_changed(log)
    log.attach("a", "b")

    for session in "cdefg":
        log.attach(session)
    assert len(log.appended) == 1
    log.later[0]()
    log.run()

    assert len(log.appended) == 2
    assert not log.replica.has_open_batch


def test_other_write_does_not_wait_for_sessions() -> None:
    log = GatheringLog()
    log.writes.on_log_changed(log)
    log.attach("a", "b")

    log.writes.offer(encode_part([PutKey("a", b"")]), log, 1)
    log.attach("c")

    assert len(log.appended) == 2
    assert len(log.later) == 1  # The earlier timer would end the next wait too soon.
    assert not log.replica.has_open_batch


def test_leader_responds_once_when_all_parts_are_committed() -> None:
    log = LeadingLog()
    log.writes.on_log_changed(log)
    parts = [encode_part([PutKey("a", b"")]), encode_part([Deregister("orders", "o-1")])]

    log.writes.on_peer_frame(3, FORWARD, encode(Forward(4, parts, [None, Origin("c", 9)])))
    log.run()
    assert log.sent == []
    ((payload, request_id),) = log.appended
    log.replica.committed(30, payload, request_id)

    ((nid, kind, response),) = log.sent
    assert (nid, kind) == (3, FORWARDED)
    done = decode_forwarded(response)
    assert (done.request_id, done.index, done.revisions) == (4, 30, [])
    (put,), (removed,) = done.outcomes
    assert put == 1
    assert isinstance(removed, Refused)


def test_non_leader_refuses_forwarded_writes() -> None:
    log = LeadingLog()
    log.can_append = False
    log.writes.on_log_changed(log)

    log.writes.on_peer_frame(
        3, FORWARD, encode(Forward(4, [encode_part([Deregister("orders", "o-1")])], []))
    )
    log.run()

    assert log.writes.waiting() == (0, 0)
    ((nid, kind, response),) = log.sent
    assert (nid, kind) == (3, FORWARD_FAILED)
    assert decode_forward_failed(response).code == "unavailable"
