"""A retried write is applied exactly once, regardless of when and where it is retried."""

import asyncio

from tests.support.native_peer import Peer, number
from tests.support.process_cluster import RawConnection
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster, ignoring_errors
from tests.system.contract.engines import DURABLE, REPLICATED, on
from tests.system.contract.watches import raw_watch
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import ClientCommand, Deregister, Register, SetHealth
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX

INSTANCES = 4_000


def register_command(service: str, instance_id: str, version: str = "1") -> Register:
    return Register(Instance(service, instance_id, "127.1.0.1", 8080, version=version))


async def write(peer: Peer, number: int, *commands: ClientCommand) -> provider_wire.Outcomes:
    peer.send_frame(wire.WRITE, number, list(commands))
    return provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, number))


async def test_retried_write_gets_the_first_outcome_at_any_node(
    cluster: Cluster, service: str
) -> None:
    first_node = cluster.names[0]
    client = f"client-of-{service}"
    async with cluster.peer(cluster.names[-1]) as watcher:
        recorder = await raw_watch(watcher, service)
        async with cluster.peer(first_node, client) as peer:
            first = await write(peer, 7, register_command(service, "o1"))
            on_the_same_connection = await write(peer, 7, register_command(service, "o1"))
        async with cluster.peer(first_node, client) as peer:
            at_the_same_node = await write(peer, 7, register_command(service, "o1"))
        async with cluster.peer(cluster.after(first_node), client) as peer:
            at_another_node = await write(peer, 7, register_command(service, "o1"))
            await write(peer, 8, register_command(service, "end"))
        await recorder.next_of("up", "end")

        assert on_the_same_connection == first
        assert at_the_same_node == first
        assert at_another_node == first
        assert number(first.outcomes[0]) > 0
        assert recorder.kinds == ["up", "up"]


async def test_write_with_a_lost_response_is_applied_once(cluster: Cluster, service: str) -> None:
    """A deregistration that is applied twice would be refused the second time."""
    client = f"client-of-{service}"
    names = cluster.names
    ids = [f"o{turn}" for turn in range(6)]
    async with cluster.peer(names[-1], client) as watcher:
        await write(watcher, 1, *(register_command(service, each) for each in ids))
        recorder = await raw_watch(watcher, service)
        for turn, each in enumerate(ids):
            first_node = names[turn % len(names)]
            async with cluster.peer(first_node, client) as peer:
                peer.send_frame(wire.WRITE, turn + 2, [Deregister(service, each)])
                await peer.fence()  # The node has received the write, but may not have responded.
            async with cluster.peer(cluster.after(first_node), client) as peer:
                done = await write(peer, turn + 2, Deregister(service, each))
                assert done.outcomes == [0]
        await recorder.next_of("down", ids[-1])

        assert [change.record.instance.id for change in recorder.changes] == ids
        assert recorder.kinds == ["down"] * len(ids)


async def test_late_retry_does_not_undo_a_newer_registration(
    cluster: Cluster, service: str
) -> None:
    first_node = cluster.names[0]
    client = f"client-of-{service}"
    async with (
        cluster.peer(first_node, client) as original,
        cluster.peer(cluster.after(first_node)) as other,
    ):
        first = await write(original, 1, register_command(service, "o1", "old"))
        await other.attach(f"s-{service}")
        newer = await other.register(service, "o1", f"s-{service}", version="new")
        async with cluster.peer(cluster.after(first_node), client) as again:
            assert await write(again, 1, register_command(service, "o1", "old")) == first

        assert newer > number(first.outcomes[0])
        assert await cluster.versions(first_node, service) == {"o1": "new"}


async def test_retried_write_repeats_every_outcome_and_refusal(
    cluster: Cluster, service: str
) -> None:
    """If the write were applied again, the first command would fail and the fourth succeed."""
    first_node = cluster.names[0]
    client = f"client-of-{service}"
    commands: list[ClientCommand] = [
        Deregister(service, "o1"),
        Deregister(service, "never-there"),
        SetHealth(service, "o2", "critical", "late"),
        SetHealth(service, "o3", "critical", "late"),
        register_command(service, "o3"),
    ]
    async with cluster.peer(first_node, client) as peer:
        await write(peer, 1, register_command(service, "o1"), register_command(service, "o2"))
        first = await write(peer, 2, *commands)
    async with cluster.peer(cluster.after(first_node), client) as peer:
        again = await write(peer, 2, *commands)

    assert [type(outcome) is int for outcome in first.outcomes] == [True, False, True, False, True]
    assert again == first


async def test_retry_of_a_forgotten_write_is_refused(cluster: Cluster, service: str) -> None:
    first_node = cluster.names[0]
    client = f"client-of-{service}"
    async with cluster.peer(first_node, client) as peer:
        for turn in range(1, 19):
            await write(peer, turn, register_command(service, "o1", str(turn)))
    async with cluster.peer(cluster.after(first_node), client) as peer:
        peer.send_frame(wire.WRITE, 1, [register_command(service, "o1", "1")])
        outcome = provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 1)).outcomes[0]

    assert not isinstance(outcome, int)
    assert outcome.code == "too-old"
    assert await cluster.versions(first_node, service) == {"o1": "18"}


@on(DURABLE)
async def test_retry_is_recognized_after_a_restart(faulty: Cluster, service: str) -> None:
    client = f"client-of-{service}"
    async with faulty.peer(faulty.names[0], client) as peer:
        first = await write(peer, 1, register_command(service, "o1"))
    await faulty.kill(*faulty.names)
    await faulty.start()
    for name in faulty.names:
        async with faulty.peer(name, client) as peer:
            assert await write(peer, 1, register_command(service, "o1")) == first


@on(REPLICATED)
async def test_retried_writes_apply_once_while_nodes_fail(faulty: Cluster, service: str) -> None:
    """A deregistration that is applied twice would be refused the second time."""
    client = f"client-of-{service}"
    async with faulty.peer(faulty.names[0], f"provider-of-{service}") as peer:
        commands = [register_command(service, f"o{turn}") for turn in range(2, INSTANCES)]
        for frame_id, start in enumerate(range(0, len(commands), COMMANDS_PER_WRITE_MAX), 1):
            await write(peer, frame_id, *commands[start : start + COMMANDS_PER_WRITE_MAX])
    losses = asyncio.create_task(lose_one_after_another(faulty))
    turn = 1
    while not losses.done() and turn < INSTANCES - 2:
        turn += 1
        attempts = 0

        async def attempt(turn: int = turn) -> bool:
            nonlocal attempts
            attempts += 1
            name = faulty.names[(turn + attempts) % len(faulty.names)]
            body = wire.encode([Deregister(service, f"o{turn}")])
            async with asyncio.timeout(4):
                session = await RawConnection.open(faulty.addresses[name], client)
                try:
                    done = provider_wire.decode_outcomes(
                        await session.request(wire.WRITE, turn, body)
                    )
                finally:
                    session.close()
            assert done.outcomes == [0]
            return True

        await wait_until(ignoring_errors(attempt))
    await losses
    await faulty.heal()

    left = {f"o{each}" for each in range(turn + 1, INSTANCES)}
    for name in faulty.names:
        assert set(await faulty.versions(name, service)) == left


async def lose_one_after_another(faulty: Cluster) -> None:
    for _ in range(2):
        lost = faulty.leader_or_any()
        await faulty.kill(lost)
        await faulty.wait_ready()
        await faulty.start(lost)
