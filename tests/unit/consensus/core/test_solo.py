"""The single-node core acknowledges only writes that would survive a power loss."""

import hypothesis.strategies as st
import pytest
from hypothesis import given, settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from waypost._consensus.core.contract import (
    FOREVER,
    KIND_BATCH,
    KIND_SEAL,
    Ballot,
    Boot,
    Done,
    Entry,
    HardState,
    Ready,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import encode, parse
from waypost._consensus.core.solo import SoloCore
from waypost.errors import Invalid, ProtocolViolation


def ready(core: SoloCore) -> Ready:
    output = core.ready()
    assert output is not None
    return output


def drain(core: SoloCore) -> list[Ready]:
    return list(iter(core.ready, None))


def started(boot: Boot | None = None, **bounds: int) -> SoloCore:
    core = SoloCore(1, boot or Boot(), **bounds)
    drain(core)
    return core


def log_of(*payloads: bytes, epoch: int = 1, seal_at: int = 0) -> tuple[Entry, ...]:
    entries: list[Entry] = []
    for index, payload in enumerate(payloads, 1):
        prev = entries[-1].chain if entries else 0
        kind = KIND_SEAL if index == seal_at else KIND_BATCH
        entries.append(encode(index, Ballot(epoch, 1, 1), kind, payload, prev))
    return tuple(entries)


def test_proposal_completes_only_when_it_is_durable() -> None:
    core = started()

    core.propose(1, b"a", 7)
    first = ready(core)
    assert first.write is not None
    assert first.write.sync
    assert (first.done, first.commit) == ((), 0)
    assert core.ready() is None

    core.persisted(2, first.write.seq)
    assert ready(core) == Ready(1, done=(Done(7, "committed", 1, 1),))
    assert core.ready() is None


def test_pending_proposals_are_batched_into_one_write() -> None:
    core = started()

    for request_id in range(5):
        core.propose(1, b"x", request_id)
    write = ready(core).write

    assert write is not None
    assert [entry.index for entry in write.entries] == [1, 2, 3, 4, 5]
    core.persisted(1, write.seq)
    assert [done.request_id for done in ready(core).done] == [0, 1, 2, 3, 4]


def test_persisted_covers_all_earlier_writes() -> None:
    core = started()
    writes: list[Write] = []
    for request_id in (1, 2, 3):
        core.propose(0, b"x", request_id)
        write = ready(core).write
        assert write is not None
        writes.append(write)

    assert [write.seq for write in writes] == [1, 2, 3]
    core.persisted(1, 2)
    assert [done.request_id for done in ready(core).done] == [1, 2]
    core.persisted(2, 3)
    assert [done.request_id for done in ready(core).done] == [3]


def test_entries_are_chained_and_carry_the_cores_ballot() -> None:
    core = started()
    core.propose(0, b"a", 1)
    core.propose(0, b"b", 2)
    write = ready(core).write
    assert write is not None

    first, second = (parse(entry.frame) for entry in write.entries)

    assert first.frame[44:48] == bytes(4)
    assert second.frame[44:48] == first.frame[:4]
    assert first.ballot == core.status.ballot


def test_only_the_first_write_stores_the_promise() -> None:
    core = started()
    core.propose(0, b"a", 1)
    first = ready(core).write
    core.propose(0, b"b", 2)
    second = ready(core).write
    assert first is not None
    assert second is not None

    assert first.hard == HardState(core.status.ballot, core.status.ballot, 0)
    assert second.hard is None


def test_read_index_is_the_durable_index() -> None:
    core = started()
    core.propose(0, b"a", 1)
    write = ready(core).write
    assert write is not None

    core.read(1, 100)
    assert ready(core).reads == ((100, 0),)

    core.persisted(2, write.seq)
    core.read(2, 101)
    assert ready(core).reads == ((101, 1),)


def test_read_sees_a_completed_write() -> None:
    core = started()
    core.propose(0, b"a", 1)
    write = ready(core).write
    assert write is not None
    core.persisted(1, write.seq)
    done = ready(core).done[0]

    core.read(2, 2)

    assert ready(core).reads[0][1] >= done.index


def test_restart_commits_all_stored_entries() -> None:
    core = SoloCore(1, Boot(HardState(Ballot(1, 1, 1)), entries=log_of(b"a", b"b")))

    first = ready(core)

    assert first.commit == 2
    assert first.write is None
    assert first.status is not None
    assert first.status.role == "leader"
    assert [bytes(entry.payload) for entry in core.entries(1, 2)] == [b"a", b"b"]


def test_restart_continues_the_chain_in_a_higher_round() -> None:
    entries = log_of(b"a", b"b")
    core = started(Boot(HardState(Ballot(1, 4, 1)), entries=entries))

    core.propose(0, b"c", 1)
    write = ready(core).write

    assert write is not None
    assert write.entries[0].index == 3
    assert write.entries[0].ballot == Ballot(1, 5, 1)
    assert write.entries[0].frame[44:48] == entries[-1].frame[:4]


def test_restart_continues_the_chain_of_the_snapshot() -> None:
    core = started(
        Boot(HardState(Ballot(1, 1, 1)), SnapshotMeta(10, Ballot(1, 1, 1), KIND_BATCH, 0xABCD))
    )

    core.propose(0, b"c", 1)
    write = ready(core).write

    assert write is not None
    assert write.entries[0].index == 11
    assert write.entries[0].frame[44:48] == (0xABCD).to_bytes(4, "little")
    assert core.status.commit == 10


def test_full_disk_refuses_only_new_proposals() -> None:
    core = started()
    core.propose(0, b"a", 1)

    core.set_disk_space(False)
    core.propose(0, b"b", 2)
    core.read(0, 3)
    first = ready(core)
    assert first.write is not None
    core.persisted(0, first.write.seq)
    second = ready(core)
    core.set_disk_space(True)
    core.propose(0, b"c", 4)

    assert first.done == (Done(2, "refused", 0, 1),)
    assert first.reads == ((3, 0),)
    assert second.done == (Done(1, "committed", 1, 1),)
    write = ready(core).write
    assert write is not None
    assert write.entries[0].index == 2


def test_proposal_over_the_uncommitted_limit_is_refused() -> None:
    core = started(uncommitted_bytes_max=100)

    for request_id in (1, 2, 3):
        core.propose(0, bytes(50), request_id)
    first = ready(core)
    assert first.done == (Done(3, "refused", 0, 1),)
    assert first.write is not None
    core.persisted(0, first.write.seq)
    drain(core)
    core.propose(0, bytes(50), 4)

    write = ready(core).write
    assert write is not None
    assert len(write.entries) == 1


def test_oversized_batch_is_accepted_if_none_is_pending() -> None:
    core = started(uncommitted_bytes_max=100)

    core.propose(0, bytes(5000), 1)

    write = ready(core).write
    assert write is not None
    assert len(write.entries) == 1


def test_seal_refuses_later_proposals_and_reads() -> None:
    core = started()
    core.propose(0, b"a", 1)
    core.seal(0, b"next epoch", 2)
    core.propose(0, b"b", 3)
    core.seal(0, b"another", 4)
    core.read(0, 5)
    first = ready(core)
    assert first.write is not None
    assert [entry.kind for entry in first.write.entries] == [KIND_BATCH, KIND_SEAL]
    assert [(done.request_id, done.what) for done in first.done] == [(3, "refused"), (4, "refused")]
    assert first.reads == ((5, 0),)
    assert core.status.sealed == 0

    core.persisted(1, first.write.seq)
    core.read(1, 6)
    second = ready(core)

    assert [(done.request_id, done.what) for done in second.done] == [
        (1, "committed"),
        (2, "committed"),
    ]
    assert second.reads_failed == (6,)
    assert second.status is not None
    assert second.status.sealed == 2
    assert second.commit == 2


def test_restart_after_a_seal_stays_sealed() -> None:
    boot = Boot(HardState(Ballot(1, 1, 1)), entries=log_of(b"a", b"seal", b"stray", seal_at=2))
    core = SoloCore(1, boot)

    core.propose(0, b"b", 1)
    output = ready(core)

    assert output.commit == 2
    assert output.done[0].what == "refused"
    assert output.status is not None
    assert output.status.sealed == 2


def test_restart_from_a_snapshot_at_the_seal_stays_sealed() -> None:
    core = started()
    core.propose(0, b"a", 1)
    core.seal(0, b"end", 2)
    write = ready(core).write
    assert write is not None
    core.persisted(0, write.seq)
    core.applied(0, 2)
    snap = core.snap(2)

    again = started(Boot(HardState(Ballot(1, 1, 1), commit=2), snap))
    again.propose(0, b"b", 1)

    assert ready(again).done[0].what == "refused"


def test_seal_of_an_earlier_epoch_is_ignored() -> None:
    boot = Boot(HardState(Ballot(2, 1, 1)), entries=log_of(b"a", b"seal", seal_at=2))
    core = started(boot)

    core.propose(0, b"b", 1)

    write = ready(core).write
    assert write is not None
    assert write.entries[0].ballot.epoch == 2
    assert core.status.sealed == 0


def test_compaction_drops_entries_and_records_the_snapshot() -> None:
    core = started()
    for request_id in range(4):
        core.propose(0, b"x", request_id)
    write = ready(core).write
    assert write is not None
    core.persisted(0, write.seq)
    core.applied(0, 3)
    drain(core)

    snap = core.snap(3)
    core.compact(snap)
    mark = ready(core).write

    assert mark == Write(2, snap=snap)
    assert mark.sync
    assert [entry.index for entry in core.entries(4, 4)] == [4]
    with pytest.raises(AssertionError, match="outside 4 to 4"):
        core.entries(3, 4)
    assert core.snap(3) == snap
    core.compact(snap)
    assert core.ready() is None


def test_snapshot_beyond_the_applied_index_is_rejected() -> None:
    core = started()
    core.propose(0, b"x", 1)
    write = ready(core).write
    assert write is not None
    core.persisted(0, write.seq)

    with pytest.raises(AssertionError, match="beyond the applied index"):
        core.snap(1)


def test_snapshot_of_another_log_is_rejected() -> None:
    core = started()
    core.propose(0, b"x", 1)
    write = ready(core).write
    assert write is not None
    core.persisted(0, write.seq)
    core.applied(0, 1)

    with pytest.raises(AssertionError, match="does not belong to this log"):
        core.compact(SnapshotMeta(1, Ballot(9, 9, 9), KIND_BATCH, 1))


def test_applied_index_must_be_committed_and_monotonic() -> None:
    core = started()
    core.propose(0, b"x", 1)
    write = ready(core).write
    assert write is not None

    with pytest.raises(AssertionError, match="Applied index 1 is outside 0 to 0"):
        core.applied(0, 1)
    core.persisted(0, write.seq)
    core.applied(0, 1)
    with pytest.raises(AssertionError, match="Applied index 0 is outside 1 to 1"):
        core.applied(0, 0)


def test_persisting_an_unissued_write_is_rejected() -> None:
    core = started()

    with pytest.raises(AssertionError, match="never issued"):
        core.persisted(0, 1)


def test_earlier_time_is_rejected() -> None:
    core = started()
    core.tick(10)

    with pytest.raises(AssertionError, match="Time went backward"):
        core.tick(9)


def test_core_has_no_deadline() -> None:
    core = started()

    assert core.deadline == FOREVER
    core.tick(FOREVER)
    assert core.ready() is None


def test_peer_traffic_is_rejected() -> None:
    core = started()

    with pytest.raises(ProtocolViolation, match="Node 2 sent Hard"):
        core.receive(0, 2, HardState())
    with pytest.raises(ProtocolViolation, match="single-node cluster"):
        core.snapshot_staged(0, 2, SnapshotMeta(1, Ballot(1, 1, 2), 0, 0))
    with pytest.raises(AssertionError, match="was never requested"):
        core.snapshot_sent(0, 2, 1, True)


def test_transfer_to_another_node_is_rejected() -> None:
    core = started()

    core.transfer(0, 1)
    with pytest.raises(Invalid, match="Node 2 is not a member"):
        core.transfer(0, 2)


def test_damaged_log_is_rejected() -> None:
    with pytest.raises(AssertionError, match="cannot repair"):
        SoloCore(1, Boot(HardState(suspect=True)))
    with pytest.raises(AssertionError, match="cannot repair"):
        SoloCore(1, Boot(entries=log_of(b"a"), faulty=(1,)))


INPUTS = st.lists(
    st.tuples(st.sampled_from(["propose", "read", "ready", "persist", "space"]), st.binary()),
    max_size=40,
)


@pytest.mark.slow
@given(INPUTS)
def test_core_is_deterministic(inputs: list[tuple[str, bytes]]) -> None:
    def run() -> list[Ready | None]:
        core = SoloCore(1, Boot())
        outputs: list[Ready | None] = []
        seq = 0
        for request_id, (operation, payload) in enumerate(inputs):
            match operation:
                case "propose":
                    core.propose(request_id, payload, request_id)
                case "read":
                    core.read(request_id, request_id)
                case "persist":
                    core.persisted(request_id, seq)
                case "space":
                    core.set_disk_space(len(payload) % 2 == 0)
                case _:
                    outputs.append(core.ready())
                    last = outputs[-1]
                    if last is not None and last.write is not None:
                        seq = last.write.seq
        return outputs

    assert run() == run()


class SoloMachine(RuleBasedStateMachine):
    """Compares a core with a list of durable writes, across crashes."""

    def __init__(self) -> None:
        super().__init__()
        self.core = SoloCore(1, Boot(), uncommitted_bytes_max=200)
        self.disk: list[Write] = []  # The durable writes.
        self.pending_writes: list[Write] = []
        self.requests: dict[int, str] = {}  # Payloads by request id.
        self.responses: dict[int, Done] = {}
        self.acknowledged: dict[int, bytes] = {}  # Committed payloads by index.
        self.applied: list[bytes] = []
        self.request_id = 0
        self.now = 0
        self.read_floor = 0  # The lowest index that a read may return.

    @rule(payload=st.binary(max_size=80))
    def propose(self, payload: bytes) -> None:
        self.request_id += 1
        self.requests[self.request_id] = payload.hex()
        self.core.propose(self.now, payload, self.request_id)

    @rule()
    def read(self) -> None:
        self.request_id += 1
        self.core.read(self.now, self.request_id)
        self.step()

    @rule()
    def step(self) -> None:
        self.now += 1
        while (output := self.core.ready()) is not None:
            if output.write is not None:
                self.pending_writes.append(output.write)
            for entry in self.core.entries(len(self.applied) + 1, output.commit):
                self.applied.append(bytes(entry.payload))
            self.core.applied(self.now, output.commit)
            for done in output.done:
                assert done.request_id not in self.responses
                self.responses[done.request_id] = done
                if done.what == "committed":
                    payload = bytes.fromhex(self.requests[done.request_id])
                    assert self.applied[done.index - 1] == payload
                    self.acknowledged[done.index] = payload
                    self.read_floor = max(self.read_floor, done.index)
            for _, index in output.reads:
                assert self.read_floor <= index <= output.commit
        waiting = [request_id for request_id in self.requests if request_id not in self.responses]
        assert len(waiting) == self.core.status.last - self.core.status.commit

    @precondition(lambda self: self.pending_writes)
    @rule(data=st.data())
    def become_durable(self, data: st.DataObject) -> None:
        count = data.draw(st.integers(1, len(self.pending_writes)))
        done, self.pending_writes = self.pending_writes[:count], self.pending_writes[count:]
        self.disk += done
        self.core.persisted(self.now, done[-1].seq)

    @rule(data=st.data())
    def crash(self, data: st.DataObject) -> None:
        retained = data.draw(st.integers(0, len(self.pending_writes)))
        self.disk += self.pending_writes[:retained]
        self.pending_writes = []
        hard = HardState()
        entries: list[Entry] = []
        for write in self.disk:
            hard = write.hard or hard
            entries += write.entries
        self.core = SoloCore(1, Boot(hard, entries=tuple(entries)), uncommitted_bytes_max=200)
        self.requests = {}
        assert [bytes(entry.payload) for entry in entries][: len(self.applied)] == self.applied
        self.step()

    @invariant()
    def acknowledged_writes_are_never_lost(self) -> None:
        for index, payload in self.acknowledged.items():
            assert self.applied[index - 1] == payload


SoloMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
TestSolo = pytest.mark.slow(SoloMachine.TestCase)


def test_every_request_completes_exactly_once() -> None:
    core = started(uncommitted_bytes_max=64)
    responses: list[int] = []
    failed: list[int] = []
    for request_id in range(300):
        match request_id % 5:
            case 0 | 1 | 2:
                core.propose(request_id, bytes(request_id % 40), request_id)
            case 3:
                core.read(request_id, request_id)
            case _:
                core.set_disk_space(request_id % 3 != 0)
        if request_id == 250:
            core.set_disk_space(True)
            core.seal(request_id, b"end", 1000)
        if request_id % 4 == 0:
            for output in drain(core):
                if output.write is not None:
                    core.persisted(request_id, output.write.seq)
                responses += [done.request_id for done in output.done]
                responses += [read for read, _ in output.reads]
                failed += output.reads_failed
    core.set_disk_space(True)
    for _ in range(3):
        for output in drain(core):
            if output.write is not None:
                core.persisted(300, output.write.seq)
            responses += [done.request_id for done in output.done]
            responses += [read for read, _ in output.reads]
            failed += output.reads_failed

    expected = [request_id for request_id in range(300) if request_id % 5 != 4] + [1000]
    assert sorted(responses + failed) == sorted(expected)
    assert failed
