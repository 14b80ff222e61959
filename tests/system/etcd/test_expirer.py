"""Tests for node liveness, and for the single node that expires the sessions of lost nodes."""

import asyncio

from tests.system.etcd.world import Member, member, until
from waypost._protocol.commands import Attach, Command, Outcome, Register, encode_part
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import WaypostError
from waypost.model import Instance

TTL_MS = 3_000


class FakeContacts:
    def __init__(self) -> None:
        self.result: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self.result.set_result(outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        self.result.set_exception(error)


async def open_session(who: Member, session: str, ttl_ms: int) -> Outcome:
    contacts = FakeContacts()
    commands: list[Command] = [Attach(session, who.node.name, ttl_ms, 0)]
    who.node.offer(encode_part(commands), contacts, 1)
    (outcome,) = await contacts.result
    return outcome


async def attach(who: Member, session: str, n: int) -> None:
    """Open a session at a node, with an instance that lives as long as it."""
    attachment = await open_session(who, session, TTL_MS)
    assert isinstance(attachment, int)
    who.node.own_session(session, attachment, TTL_MS, 0, None)
    contacts = FakeContacts()
    commands = [Register(Instance("orders", f"o-{n}", "127.1.0.1", 8000 + n), session)]
    who.node.offer(encode_part(commands), contacts, 1)
    await contacts.result


async def crash(who: Member) -> None:
    """Stop without a word: etcd learns of it by the lease."""
    who.node.ticker.stop()
    who.part.node_leases.vanish()
    for task in who.part.log.tasks:
        task.cancel()


async def test_the_sessions_of_a_lost_node_end_a_full_lease_later(settings: EtcdSettings) -> None:
    async with member(settings, "a") as a, member(settings, "b") as b:
        a.node.ticker.stop()  # or on a slow machine it ends the session itself
        await attach(a, "of-a", 1)
        await until(lambda: "o-1" in b.local() and "a" in b.node.engine.status.members)
        await crash(a)
        await until(lambda: "a" not in b.node.engine.status.members)
        assert set(b.local()) == {"o-1"}, "not before its lease is over"
        await until(lambda: not b.local())

        assert not b.failures


async def test_a_session_that_moved_in_time_is_not_ended(settings: EtcdSettings) -> None:
    async with member(settings, "a") as a, member(settings, "b") as b:
        await attach(a, "moves", 1)
        await attach(a, "stays", 2)
        await b.state()
        await crash(a)
        await until(lambda: "a" not in b.node.engine.status.members)
        await open_session(b, "moves", 600_000)
        await until(lambda: set(b.local()) == {"o-1"})

        assert b.node.catalog.sessions.find("stays") is None
        assert b.node.catalog.sessions.find("moves") is not None


async def test_one_node_at_a_time_is_the_expirer_and_another_follows_it(
    settings: EtcdSettings,
) -> None:
    async with member(settings, "b") as b, member(settings, "a") as a:
        await until(lambda: b.part.node_leases.guard is not None)
        assert a.part.node_leases.guard is None
        first = b.part.node_leases.guard
        assert first is not None
        await crash(b)
        await until(lambda: a.part.node_leases.guard is not None)

        assert a.part.node_leases.guard is not None
        assert a.part.node_leases.guard[1] > first[1]


async def test_a_node_that_leaves_is_gone_at_once(settings: EtcdSettings) -> None:
    async with member(settings, "b") as b:
        async with member(settings, "a"):
            await until(lambda: b.node.engine.status.members == ("a", "b"))
        await until(lambda: b.node.engine.status.members == ("b",), 2.0)
