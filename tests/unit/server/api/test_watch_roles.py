"""Every watch reports the role of each instance, and each change of a role."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from tests.support.nodes import LocalServer
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.scripted_node import connect_here
from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.unit.server.api.rest.event_streams import Event, take, watching
from tests.unit.server.api.rest.harness import RestHarness
from waypost._base.protocol.native.commands import Attach, Deregister, Register, SetRouting, Suspect
from waypost._base.protocol.routing.offers import Offers
from waypost._base.protocol.routing.roles import Roles
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.registry.views import pull_watch
from waypost.model import Attachment, Instance, Record

pytestmark = pytest.mark.slow

QUERIES = ["?service=web", "?service=web&service=api", "?"]
RULES = [
    None,
    RoutingRule({"1": 50, "2": 50}),
    RoutingRule({"1": 100, "2": 0}),
    canary_rule("2"),
    rejecting_rule("1"),
]


def summary(event: Event) -> str:
    return "{kind} {instance[id]} {instance[role]}".format_map(event.data)


@pytest.mark.parametrize("query", QUERIES)
async def test_only_instances_with_a_new_role_are_reported(server: LocalServer, query: str) -> None:
    for version in "12":
        await server.register("web", version, version=version)
    async with (
        watching(RestHarness(server), query) as events,
        connect_here(server.native_address) as client,
        client.watch("web" if "web" in query else None) as watch,
    ):
        await take(events)
        await watch.take()

        async def expect(*expected: str) -> None:
            sent = await take(events, len(expected))
            assert tuple(map(summary, sent)) == expected
            assert [each for each in sent if each.id] == sent[-1:]
            taken = await watch.take()
            assert tuple(f"{e.kind} {e.record.instance.id} {e.role}" for e in taken) == expected

        await write_rule(server, "web", RoutingRule({"1": 95, "2": 5}))
        await write_rule(server, "web", RoutingRule({"1": 100}))
        await expect("changed 2 spare")
        await write_rule(server, "web", rejecting_rule("1"))
        await expect("changed 2 serving", "changed 1 spare")
        await server.registry.deregister("web", "2")
        await expect("down 2 down", "changed 1 serving")


async def change_something(server: LocalServer, rng: random.Random) -> None:
    write, name = server.registry.write, rng.choice("abcd")
    weight = rng.choice([None, 3, 3, 0])
    instance = Instance("web", name, "127.0.0.1", 1, weight, version=rng.choice("123"))
    match rng.randrange(4):
        case 0:
            await write([Deregister("web", name)])
        case 1:
            await write([Register(instance)])
        case 2:
            (attachment,) = (await write([Attach(name, "far", 600_000, 600_000)])).outcomes
            assert isinstance(attachment, int)
            await write([Register(instance, name), Suspect(name, Attachment(attachment))])
        case _:
            before = server.node.catalog.routing("web") or RoutingRule()
            await write([SetRouting("web", rng.choice(RULES), before.revision)])


async def apply_until(revision: int, events: AsyncIterator[Event], roles: dict[str, str]) -> None:
    async for event in events:
        if event.kind == "snapshot":
            roles.clear()
            roles |= {each["id"]: each["role"] for each in event.data["instances"]}
        elif event.kind == "change":
            roles[event.data["instance"]["id"]] = event.data["instance"]["role"]
        if int(event.id or 0) >= revision:
            return


def usable(roles: dict[str, str]) -> dict[str, str]:
    return {name: role for name, role in roles.items() if role != "down"}


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("query", QUERIES)
async def test_watches_agree_with_the_offers(
    server: LocalServer, query: str, is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, rest, reading = random.Random(f"{query}{is_slow}"), RestHarness(server), asyncio.Lock()
    take_item = pull_watch.Feed.take

    async def take_late(feed: pull_watch.Feed) -> pull_watch.FeedItem:
        item = await take_item(feed)
        async with reading:
            return item

    if is_slow:
        monkeypatch.setattr("waypost._client.consumer.watch.PENDING_MAX", 1)
        monkeypatch.setattr(pull_watch, "_PENDING_CHANGES_MAX", 2)
        monkeypatch.setattr(pull_watch.Feed, "take", take_late)
    revision = await write_rule(server, "web", rejecting_rule("1"))
    streamed, watched = dict[str, str](), dict[str, str]()
    async with connect_here(server.native_address) as client, AsyncExitStack() as stream:
        watch = client.watch("web" if "web" in query else None)
        events = await stream.enter_async_context(watching(rest, query))
        for port in range(1, 80):
            if resumes := rng.random() < 0.25:
                await stream.aclose()
            async with reading:
                for _ in range(rng.randint(1, 5)):
                    await change_something(server, rng)
                await server.register("web", "last", health="critical", port=port)
            if resumes:
                events = await stream.enter_async_context(watching(rest, query, str(revision)))
            catalog = server.node.catalog
            revision = catalog.services.record(("web", "last")).revision
            await apply_until(revision, events, streamed)
            while changes := await watch.take():
                watched |= {each.record.instance.id: each.role for each in changes}
                if any(each.record.revision == revision for each in changes):
                    break

            offers = Offers(catalog.routing("web"), catalog.records("web"))
            expected = usable({r.instance.id: offers.of(r).role for r in catalog.records("web")})
            assert usable(streamed) == expected
            assert usable(watched) == expected


async def register_many(server: LocalServer, count: int) -> None:
    for start in range(0, count, 100):
        names = map(str, range(start, start + 100))
        instances = [Instance("web", name, "127.0.0.1", 1, version=name) for name in names]
        await server.registry.write([Register(each) for each in instances])


async def test_streams_share_the_work_for_a_change(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await register_many(server, 100)
    await write_rule(server, "web", rejecting_rule("1"))
    examined, put = list[str](), Roles.put

    def counting_put(roles: Roles, instance_id: str, record: Record | None) -> None:
        examined.append(instance_id)
        put(roles, instance_id, record)

    async with AsyncExitStack() as stack:
        rest = RestHarness(server)
        streams = [await stack.enter_async_context(watching(rest, query)) for query in QUERIES]
        for events in streams:
            await take(events)
        monkeypatch.setattr(Roles, "put", counting_put)
        await server.register("web", "new", version="1")

        assert [summary(await anext(events)) for events in streams] == ["up new spare"] * 3
        assert examined == ["new"]


async def test_rollback_of_a_large_service_does_not_stall(server: LocalServer) -> None:
    await register_many(server, 3_000)
    with count_steps() as meter:
        async with server.client.stream("GET", "/api/v1/watch?service=web") as response:
            chunks, received = response.aiter_bytes(), bytearray()
            while b"]}\n\n" not in received:
                received += await anext(chunks)
            await write_rule(server, "web", RoutingRule({"1": 100}))
            while received.count(b'"spare"') < 2_999:
                received += await anext(chunks)

    assert meter.longest < STALL_STEPS_MAX
