"""A watch delivers a snapshot, followed by every change exactly once and in order."""

import pytest

from tests.support.native_harness import NativeHarness, native_harness
from tests.support.native_peer import Peer
from tests.support.waiting import wait_until
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Deregister, Register, SetHealth
from waypost._server.catalog.history import History
from waypost._server.registry.observers import BOOKMARK_NS
from waypost.model import Change, Instance

CONFIRMATION_MS = 1_000
"""A drain's deadline in real time, which a watcher can meet even on a busy machine."""


def change_summary(changes: wire.Changes) -> list[tuple[str, str]]:
    return [(change.kind, change.record.instance.id) for change in changes.changes]


async def watch(peer: Peer, service: str = "orders", since: int = 0) -> int:
    return peer.request(wire.WATCH, wire.Watch(service, since))


async def test_snapshot_includes_unusable_and_suspect_instances(native: NativeHarness) -> None:
    peer, provider = await native.connect(), await native.connect()
    await provider.attach("s")
    await provider.register("orders", "o-1", "s")
    await peer.register("orders", "o-2", weight=0)
    provider.abort()
    await wait_until(lambda: native.record("orders", "o-1").suspect, "the instance is suspect")

    snapshot = wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, await watch(peer)))

    assert {r.instance.id: r.suspect for r in snapshot.records} == {"o-1": True, "o-2": False}
    assert snapshot.revision == native.node.revision


async def test_large_snapshot_is_split_by_count(native: NativeHarness) -> None:
    peer = await native.connect()
    count = 2 * wire.RECORDS_PER_SNAPSHOT_MAX + 1
    instances = [Instance("orders", f"o-{n}", "10.0.0.1", 8080) for n in range(count)]
    for at in range(0, count, 1_000):
        await peer.write(*map(Register, instances[at : at + 1_000]))

    watching = await watch(peer)

    parts = [wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, watching)) for _ in range(3)]
    assert [(len(each.records), each.more) for each in parts] == [
        (wire.RECORDS_PER_SNAPSHOT_MAX, True),
        (wire.RECORDS_PER_SNAPSHOT_MAX, True),
        (1, False),
    ]
    assert {r.instance.id for each in parts for r in each.records} == {i.id for i in instances}


async def test_snapshot_of_large_instances_is_split_by_size(native: NativeHarness) -> None:
    peer, tags = await native.connect(), tuple(str(n) * 1_000 for n in range(30))
    for number in range(25):
        await peer.register("orders", f"o-{number}", tags=tags)

    watching = await watch(peer, "")

    parts = [wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, watching)) for _ in range(2)]
    assert [(len(each.records), each.more) for each in parts] == [(21, True), (4, False)]


@pytest.mark.slow
async def test_changes_during_a_chunked_snapshot_are_sent_after_it(native: NativeHarness) -> None:
    peer = await native.connect()
    for part in range(6):
        ids = (f"o-{part}-{n}" for n in range(wire.RECORDS_PER_SNAPSHOT_MAX))
        await peer.write(*(Register(Instance("orders", each, "10.0.0.1", 80)) for each in ids))

    watching = await watch(peer)
    peer.request(wire.WRITE, [Deregister("orders", "o-5-0")])

    frames = [await peer.frame() for _ in range(8)]
    kinds = [kind for kind, frame_id, _ in frames if frame_id == watching]
    assert kinds == [wire.SNAPSHOT] * 6 + [wire.CHANGES]
    assert wire.decode_snapshot(frames[6][2]).records[0].instance.id == "o-5-0"
    assert change_summary(wire.decode_changes(frames[7][2])) == [("down", "o-5-0")]


async def test_watch_sends_every_change_once_and_in_order(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    watching = await watch(peer)
    await peer.receive(wire.SNAPSHOT, watching)

    await other.register("orders", "o-1")
    await other.write(SetHealth("orders", "o-1", "critical", "no database"))
    await other.register("invoices", "i-1")
    await other.write(Deregister("orders", "o-1"))

    received: list[Change] = []
    for _ in range(3):
        received += wire.decode_changes(await peer.receive(wire.CHANGES, watching)).changes
    assert [(c.kind, c.revision) for c in received] == [("up", 1), ("changed", 2), ("down", 4)]
    assert received[1].record.why == "no database"
    assert received[2].record.why == "deregistered"


async def test_changes_of_one_write_share_a_frame(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    watching = await watch(peer)
    await peer.receive(wire.SNAPSHOT, watching)

    instances = [Instance("orders", f"o-{n}", "10.0.0.1", 8080) for n in range(100)]
    await other.write(*map(Register, instances))

    changes = wire.decode_changes(await peer.receive(wire.CHANGES, watching))
    assert change_summary(changes) == [("up", f"o-{n}") for n in range(100)]


async def test_empty_service_name_watches_all_services(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")
    watching = await watch(peer, "")

    snapshot = wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, watching))
    assert [r.instance.service for r in snapshot.records] == ["orders"]

    frame_id = peer.request(wire.WRITE, [Register(Instance("invoices", "i-1", "10.0.0.1", 80))])
    frames = [(await peer.frame())[:2] for _ in range(2)]
    assert sorted(frames) == [(wire.OUTCOMES, frame_id), (wire.CHANGES, watching)]


async def test_invalid_service_name_is_rejected(native: NativeHarness) -> None:
    peer = await native.connect()

    assert (await peer.fault(await watch(peer, "No\nName"))).field == "service"
    assert len(native.node.observers.watches) == 0


async def test_unknown_service_can_be_watched(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    watching = await watch(peer)

    assert wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, watching)).records == []
    await other.register("orders", "o-1")
    changes = wire.decode_changes(await peer.receive(wire.CHANGES, watching))
    assert change_summary(changes) == [("up", "o-1")]


async def test_watch_resumes_after_the_given_revision(native: NativeHarness) -> None:
    peer = await native.connect()
    for n in range(5):
        await peer.register("orders", f"o-{n}")

    changes = wire.decode_changes(await peer.receive(wire.CHANGES, await watch(peer, since=3)))

    assert change_summary(changes) == [("up", "o-3"), ("up", "o-4")]
    assert changes.revision == 5


async def test_resumed_watch_gets_only_the_latest_of_each_instance(native: NativeHarness) -> None:
    peer = await native.connect()
    for n in range(5):
        await peer.register("orders", "o-1", version=str(n))
    await peer.register("orders", "o-2")
    await peer.write(Deregister("orders", "o-2"))

    changes = wire.decode_changes(await peer.receive(wire.CHANGES, await watch(peer, since=1)))

    assert change_summary(changes) == [("changed", "o-1"), ("down", "o-2")]
    assert changes.changes[0].record.instance.version == "4"


async def test_up_to_date_cursor_gets_a_bookmark(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")
    await peer.register("invoices", "i-1")

    body = await peer.receive(wire.BOOKMARK, await watch(peer, since=1))

    assert wire.decode_number(body) == 2


async def test_cursor_older_than_the_history_gets_a_snapshot() -> None:
    async with native_harness(History(changes_max=3)) as native:
        peer = await native.connect()
        for n in range(10):
            await peer.register("orders", f"o-{n}")

        watching = await watch(peer, since=5)

        snapshot = wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, watching))
        assert len(snapshot.records) == 10
        assert (await peer.receive(wire.CHANGES, await watch(peer, since=7))) != b""


async def test_future_cursor_gets_a_snapshot(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")

    snapshot = wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, await watch(peer, since=99)))

    assert (snapshot.revision, len(snapshot.records)) == (1, 1)


async def test_id_of_an_open_watch_cannot_be_reused(native: NativeHarness) -> None:
    peer = await native.connect()
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await peer.receive(wire.SNAPSHOT, 7)

    peer.send_frame(wire.WATCH, 7, wire.Watch("invoices"))

    assert (await peer.fault(7)).field == "id"
    assert len(native.node.observers.watches) == 1


async def test_unwatch_ends_the_events_without_a_response(native: NativeHarness) -> None:
    peer = await native.connect()
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await peer.receive(wire.SNAPSHOT, 7)

    peer.send_frame(wire.UNWATCH, 7)
    peer.send_frame(wire.UNWATCH, 7)

    assert await peer.fence() == []
    await peer.register("orders", "o-1")
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await peer.receive(wire.SNAPSHOT, 7)


async def test_idle_watch_gets_a_bookmark(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    watching = await watch(peer)
    await peer.receive(wire.SNAPSHOT, watching)
    await other.register("invoices", "i-1")

    await native.advance(BOOKMARK_NS / 1e9)

    assert wire.decode_number(await peer.receive(wire.BOOKMARK, watching)) == 1


@pytest.mark.slow
async def test_watches_on_one_connection_get_their_own_events(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    for n in range(1_000):
        peer.send_frame(wire.WATCH, 10_000 + n, wire.Watch(f"service-{n}"))
    for n in range(1_000):
        await peer.receive(wire.SNAPSHOT, 10_000 + n)

    await other.write(
        *(Register(Instance(f"service-{n}", "i", "10.0.0.1", 80)) for n in range(0, 1_000, 7))
    )

    for n in range(0, 1_000, 7):
        changes = wire.decode_changes(await peer.receive(wire.CHANGES, 10_000 + n))
        assert [c.record.instance.service for c in changes.changes] == [f"service-{n}"]


@pytest.mark.slow
async def test_watches_per_connection_are_limited(native: NativeHarness) -> None:
    peer = await native.connect()
    for n in range(wire.WATCHES_PER_CONNECTION_MAX + 1):
        peer.send_frame(wire.WATCH, 1_000 + n, wire.Watch("orders"))
    for n in range(wire.WATCHES_PER_CONNECTION_MAX):
        await peer.receive(wire.SNAPSHOT, 1_000 + n)

    fault = await peer.fault(1_000 + wire.WATCHES_PER_CONNECTION_MAX)

    assert fault.code == "overloaded"
    assert "Use a single watch for all services" in fault.message


# The drain barrier


async def test_drain_waits_for_every_watcher_to_confirm(native: NativeHarness) -> None:
    peer, first, second = [await native.connect() for _ in range(3)]
    await peer.register("orders", "o-1")
    for watcher, service in ((first, "orders"), (second, "")):
        watcher.send_frame(wire.WATCH, 7, wire.Watch(service))
        await watcher.receive(wire.SNAPSHOT, 7)

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))
    for watcher in (first, second):
        assert await peer.fence() == []  # The drain is still waiting.
        changes = wire.decode_changes(await watcher.receive(wire.CHANGES, 7))
        assert changes.changes[0].record.health == "draining"
        assert wire.decode_number(await watcher.receive(wire.CONFIRM, 7)) == changes.revision
        watcher.send_frame(wire.SEEN, 7, changes.revision)
        await watcher.fence()

    drained = provider_wire.decode_drained(await peer.receive(wire.DRAINED, frame_id))
    assert drained == provider_wire.Drained(2, 2, 0, ())
    assert (await peer.resolve("orders")).records == []


async def test_only_a_drain_requests_a_confirmation(native: NativeHarness) -> None:
    peer, watcher = await native.connect(), await native.connect()
    await watcher.receive(wire.SNAPSHOT, await watch(watcher))
    await peer.register("orders", "o-1")

    peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))
    kinds = [(await watcher.frame())[0] for _ in range(3)]
    await peer.register("orders", "o-2")
    kinds += [(await watcher.frame())[0], *(frame[0] for frame in await watcher.fence())]

    assert kinds == [wire.CHANGES, wire.CHANGES, wire.CONFIRM, wire.CHANGES]


@pytest.mark.parametrize("since", [0, 1, 2])
async def test_drain_waits_for_a_watch_that_begins_meanwhile(
    native: NativeHarness, since: int
) -> None:
    peer, first, second = [await native.connect() for _ in range(3)]
    await peer.register("orders", "o-1")
    await first.receive(wire.SNAPSHOT, first_id := await watch(first))
    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))
    await first.receive(wire.CHANGES, first_id)
    await first.receive(wire.CONFIRM, first_id)

    second_id = await watch(second, since=since)
    await second.receive((wire.SNAPSHOT, wire.CHANGES, wire.BOOKMARK)[since], second_id)
    await second.receive(wire.CONFIRM, second_id)
    first.send_frame(wire.SEEN, first_id, 2)
    await first.fence()
    assert [await peer.fence() for _ in range(3)] == [[]] * 3  # The drain is still waiting.
    second.send_frame(wire.SEEN, second_id, 2)

    drained = provider_wire.decode_drained(await peer.receive(wire.DRAINED, frame_id))
    assert drained == provider_wire.Drained(2, 2, 0, ())


async def test_confirmation_is_requested_after_the_whole_snapshot(native: NativeHarness) -> None:
    peer, first, second = [await native.connect() for _ in range(3)]
    count = wire.RECORDS_PER_SNAPSHOT_MAX
    await peer.write(*(Register(Instance("orders", f"n{n}", "127.1.0.1", 1)) for n in range(count)))
    await first.receive(wire.BOOKMARK, first_id := await watch(first, since=1))
    await peer.register("orders", "o-1")
    peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))
    for kind in (wire.CHANGES, wire.CHANGES, wire.CONFIRM):
        await first.receive(kind, first_id)

    second_id = await watch(second)

    for kind in (wire.SNAPSHOT, wire.SNAPSHOT, wire.CONFIRM):
        await second.receive(kind, second_id)


@pytest.mark.virtual_time
async def test_drain_counts_unconfirmed_watchers_at_its_deadline(native: NativeHarness) -> None:
    peer, watcher = await native.connect(), await native.connect()
    await peer.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    watcher.send_frame(wire.WATCH, 8, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)
    await watcher.receive(wire.SNAPSHOT, 8)

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", CONFIRMATION_MS))
    await watcher.receive(wire.CHANGES, 7)
    watcher.send_frame(wire.SEEN, 7, 2)

    assert provider_wire.decode_drained(
        await peer.receive(wire.DRAINED, frame_id)
    ) == provider_wire.Drained(2, 2, 1, ())
    assert native.record("orders", "o-1").health == "draining"


async def test_drain_without_watchers_does_not_wait(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))

    assert provider_wire.decode_drained(
        await peer.receive(wire.DRAINED, frame_id)
    ) == provider_wire.Drained(2, 0, 0, ())


async def test_confirming_an_unsent_revision_does_not_complete_a_drain(
    native: NativeHarness,
) -> None:
    peer, watcher = await native.connect(), await native.connect()
    await peer.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)
    watcher.send_frame(wire.SEEN, 7, 1_000_000)
    watcher.send_frame(wire.SEEN, 99, 1)
    await watcher.fence()

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 20))

    assert provider_wire.decode_drained(await peer.receive(wire.DRAINED, frame_id)).unseen == 1


@pytest.mark.virtual_time
async def test_watcher_that_is_dropped_as_idle_has_not_seen_a_drain(native: NativeHarness) -> None:
    watcher = await native.connect()
    await watcher.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)
    await native.advance(7)
    peer = await native.connect()

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", CONFIRMATION_MS))
    await watcher.receive(wire.CHANGES, 7)
    await native.advance(1, check_idle=True)

    assert provider_wire.decode_drained(await peer.receive(wire.DRAINED, frame_id)).unseen == 1
    assert len(native.server.connections) == 1


@pytest.mark.parametrize("end", ["displaced", "reset"])
@pytest.mark.virtual_time
async def test_watcher_that_loses_its_connection_has_not_seen_a_drain(
    native: NativeHarness, end: str
) -> None:
    watcher = await native.connect()
    (connection,) = native.server.connections
    peer = await native.connect()
    await peer.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", CONFIRMATION_MS))
    await watcher.receive(wire.CHANGES, 7)
    if end == "reset":
        watcher.reset()
    else:
        assert connection.client_info.give_way()

    assert provider_wire.decode_drained(await peer.receive(wire.DRAINED, frame_id)).unseen == 1


async def test_watcher_that_leaves_does_not_delay_a_drain(native: NativeHarness) -> None:
    peer, watcher = await native.connect(), await native.connect()
    await peer.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)

    frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 60_000))
    await watcher.receive(wire.CHANGES, 7)
    await watcher.fence()  # Unread data would turn the close into a reset.
    watcher.close()

    assert provider_wire.decode_drained(
        await peer.receive(wire.DRAINED, frame_id)
    ) == provider_wire.Drained(2, 1, 0, ())
