"""Every submitted write gets exactly one response, in log order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.registry.recorders import RecordingOwner
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    Origin,
    PutKey,
    Refused,
    Register,
    Transact,
    encode_part,
)
from waypost._server.catalog.snapshot_format import digest
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.transactions import decode_transacted
from waypost._server.registry.writes.replica import BATCH_BYTES_MAX, Replica
from waypost.errors import TimedOut, Unavailable, WaypostError
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX


def register(n: int) -> list[Command]:
    return [Register(Instance("orders", f"o-{n}", "10.0.0.1", 8000 + n))]


def test_batched_writes_share_an_entry_but_not_their_responses() -> None:
    replica, first, second = Replica(Catalog()), RecordingOwner(), RecordingOwner()
    replica.offer(encode_part(register(1)), register(1), first, 11)
    replica.offer(encode_part(register(2) * 2), register(2) * 2, second, 22)

    batch_id, payload = replica.seal(1_000)
    applied = replica.committed(7, payload, batch_id)

    assert [c.record.instance.id for c in applied.entry.unpacked(["orders"])] == ["o-1", "o-2"]
    assert [(t, r) for t, r, _ in first.responses] == [(11, 7)]
    assert [(t, len(o)) for t, _, o in second.responses] == [(22, 2)]
    assert replica.waiting_commands == 0
    assert replica.waiting_bytes == 0


def test_transaction_is_the_last_write_of_its_entry() -> None:
    """Otherwise a later write would reuse the revision that the transaction returned."""
    replica, owner = Replica(Catalog()), RecordingOwner()

    def offer(request_id: int, command: Command) -> None:
        replica.offer(encode_part([command]), [command], owner, request_id)

    def commit(index: int) -> None:
        batch_id, payload = replica.seal(1_000)
        replica.committed(index, payload, batch_id)

    offer(1, PutKey("k", b"before"))
    offer(2, Transact([PutKey("k", b"mine")]))
    offer(3, PutKey("k", b"yours"))
    commit(1)
    assert [request_id for request_id, _, _ in owner.responses] == [1, 2]
    commit(2)
    outcome = owner.responses[1][2][0]
    assert isinstance(outcome, bytes)
    (reported,) = decode_transacted(outcome).pairs
    offer(4, PutKey("k", b"mine again", cas=reported.revision))
    commit(3)

    assert owner.responses[-1][2] == [0]
    pair = replica.catalog.keys.find("k")
    assert pair is not None
    assert pair.value == b"yours"


def test_follower_applies_the_same_entry_from_its_bytes() -> None:
    leader, follower = Replica(Catalog()), Replica(Catalog())
    leader.offer(encode_part(register(1)), register(1), RecordingOwner(), 1)
    batch_id, payload = leader.seal(1_000)

    leader.committed(1, payload, batch_id)
    follower.committed(1, payload, 0)

    assert follower.catalog.service("orders") == leader.catalog.service("orders")


def test_repeated_write_gets_the_original_response() -> None:
    leader, follower = Replica(Catalog()), Replica(Catalog())
    first, second = RecordingOwner(), RecordingOwner()
    for index, owner in ((5, first), (6, second)):
        leader.offer(encode_part(register(2)), register(2), owner, 1)
        leader.offer(encode_part(register(1)), register(1), owner, 2, Origin("c-1", 77))
        batch_id, payload = leader.seal(1_000)
        leader.committed(index, payload, batch_id)
        follower.committed(index, payload, 0)

    assert first.responses == [(1, 5, [5]), (2, 5, [6])]
    assert second.responses == [(1, 6, [5]), (2, 5, [6])]
    assert digest(follower.catalog) == digest(leader.catalog)


def test_refused_command_does_not_stop_the_others() -> None:
    replica, owner = Replica(Catalog()), RecordingOwner()
    commands: list[Command] = [Deregister("orders", "unknown"), *register(1)]
    replica.offer(encode_part(commands), commands, owner, 1)

    batch_id, payload = replica.seal(0)
    replica.committed(1, payload, batch_id)

    refused, incarnation = owner.responses[0][2]
    assert isinstance(refused, Refused)
    assert refused.code == "unknown-service"
    assert incarnation == 1


@pytest.mark.parametrize("error", [Unavailable("no leader"), TimedOut("lost")])
def test_failed_batch_reports_its_error_to_each_write(error: WaypostError) -> None:
    replica, owner = Replica(Catalog()), RecordingOwner()
    replica.offer(encode_part(register(1)), register(1), owner, 5)
    batch_id, _ = replica.seal(0)

    replica.refused(batch_id, error)

    assert [(n, each.code) for n, each in owner.errors] == [(5, error.code)]
    assert replica.waiting_commands == 0


def test_oversized_batch_is_split_into_several_entries() -> None:
    replica, owner = Replica(Catalog()), RecordingOwner()
    small, large = b"s" * 300_000, b"l" * (BATCH_BYTES_MAX + 1)
    sizes: list[list[int]] = []
    for request_id, part in enumerate((small, small, small, small, large, small)):
        replica.offer(part, [], owner, request_id)

    while replica.has_open_batch:
        batch_id, payload = replica.seal(0)
        sizes.append([payload.count(b"s"), payload.count(b"l")])
        replica.refused(batch_id, Unavailable("no"))

    assert sizes == [[900_000, 0], [300_000, 0], [0, BATCH_BYTES_MAX + 1], [300_000, 0]]
    assert [request_id for request_id, _ in owner.errors] == list(range(6)), (
        "errors must arrive in the order of the writes"
    )
    assert replica.waiting_bytes == 0


@pytest.mark.slow
@given(st.lists(st.sampled_from(["offer", "seal", "commit", "refuse"]), max_size=60))
def test_every_write_gets_exactly_one_response(
    steps: list[str],
) -> None:
    replica, owner = Replica(Catalog()), RecordingOwner()
    offered = index = 0
    sealed: list[tuple[int, bytes]] = []
    for step in steps:
        if step == "offer":
            offered += 1
            replica.offer(encode_part(register(offered)), register(offered), owner, offered)
        elif step == "seal" and replica.has_open_batch:
            sealed.append(replica.seal(0))
        elif step == "commit" and sealed:
            batch_id, payload = sealed.pop(0)
            index += 1
            replica.committed(index, payload, batch_id)
        elif step == "refuse" and sealed:
            replica.refused(sealed.pop(0)[0], Unavailable("no"))

    replica.refuse_all(Unavailable("the end"))

    request_ids = [t for t, _, _ in owner.responses] + [t for t, _ in owner.errors]
    assert sorted(request_ids) == list(range(1, offered + 1))
    assert replica.waiting_commands == replica.waiting_bytes == 0


def test_entry_holds_only_as_many_commands_as_one_write() -> None:
    replica, owner = Replica(Catalog()), RecordingOwner()
    for request_id, share in enumerate((0.5, 0.5, 0.5, 2, 0.5)):
        commands = register(1) * int(share * COMMANDS_PER_WRITE_MAX)
        replica.offer(encode_part(commands), commands, owner, request_id)

    while replica.has_open_batch:
        batch_id, payload = replica.seal(0)
        replica.committed(batch_id, payload, batch_id)

    assert [revision for _, revision, _ in owner.responses] == [1, 1, 2, 3, 4]
