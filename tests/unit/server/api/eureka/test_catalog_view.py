"""Data cached at an earlier revision never appears in a later Eureka response."""

import asyncio
import json
import random
from collections import Counter
from typing import Any

import pytest

from tests.unit.server.api.mounted import Mounted
from waypost._protocol.commands import Attach, Register, Suspect
from waypost._server.api.eureka.catalog_view import WINDOW_MS, CatalogView, Form
from waypost.model import HEALTHS, Instance

FORMS: tuple[Form, ...] = ("json", "xml")


async def change(server: Mounted, rng: random.Random) -> None:
    """Anything that may happen to one of a few instances."""
    service, instance_id = f"s{rng.randrange(3)}", f"i{rng.randrange(4)}"
    match rng.randrange(5):
        case 0 | 1:
            meta = {"n": str(rng.randrange(3))}
            weight = rng.choice((None, 0.0, 2.0))
            await server.register(service, instance_id, meta=meta, weight=weight)
        case 2:
            known = server.registry.unfiltered.catalog.service(service) or {}
            if instance_id in known:
                await server.registry.deregister(service, instance_id)
        case 3:
            known = server.registry.unfiltered.catalog.service(service) or {}
            if instance_id in known:
                health = rng.choice(HEALTHS)
                await server.registry.set_health(service, instance_id, health, "override: DOWN")
        case _:
            await suspect(server, service, instance_id)


async def suspect(server: Mounted, service: str, instance_id: str) -> None:
    """Lose the connection of its session."""
    session = f"of-{service}-{instance_id}"
    done = await server.registry.write([Attach(session, "elsewhere", 60_000, 60_000)])
    attachment = done.outcomes[0]
    assert isinstance(attachment, int)
    instance = Instance(service, instance_id, "10.0.0.1", 80)
    await server.registry.write([Register(instance, session), Suspect(session, attachment)])


@pytest.mark.parametrize("seed", range(3))
async def test_a_list_that_was_kept_up_to_date_is_the_same_as_a_new_one(
    server: Mounted, seed: int
) -> None:
    rng = random.Random(seed)
    cached = CatalogView(server.registry.unfiltered)
    for _ in range(60):
        for _ in range(rng.randrange(1, 4)):
            await change(server, rng)
        form = rng.choice(FORMS)
        for what in ("all", "delta"):
            new = CatalogView(server.registry.unfiltered)
            assert await cached.encoded(what, form, gzip=False) == await new.encoded(
                what, form, gzip=False
            )


async def test_an_answer_made_while_things_change_agrees_with_its_own_hash_code(
    server: Mounted,
) -> None:
    for number in range(300):
        await server.register(f"s{number % 3}", f"i{number}")
    view = CatalogView(server.registry.unfiltered)

    async def change_all() -> None:
        for number in range(0, 300, 7):
            await server.registry.set_health(f"s{number % 3}", f"i{number}", "critical")

    changing = asyncio.create_task(change_all())
    while not changing.done():
        found = json.loads(b"".join(await view.encoded("all", "json", gzip=False)))["applications"]
        counts = Counter(one["status"] for app in found["application"] for one in app["instance"])
        code = "".join(f"{status}_{counts[status]}_" for status in sorted(counts))
        assert found["apps__hashcode"] == code
        await asyncio.sleep(0)
    await changing


@pytest.mark.parametrize("seed", range(3))
async def test_a_client_that_applies_deltas_has_what_a_full_answer_has(
    server: Mounted, seed: int
) -> None:
    rng = random.Random(seed)
    view = CatalogView(server.registry.unfiltered)
    for _ in range(20):
        await change(server, rng)
    mine = by_id(json.loads(b"".join(await view.encoded("all", "json", gzip=False))))
    catalog = server.registry.unfiltered.catalog
    for _ in range(60):
        # What came before is older than the deltas' window.
        catalog.now_ms += WINDOW_MS + 1
        await change(server, rng)
        delta = json.loads(b"".join(await view.encoded("delta", "json", gzip=False)))
        for app in delta["applications"]["application"]:
            for one in app["instance"]:
                key = app["name"], one["instanceId"]
                action = one.pop("actionType")
                if action == "DELETED":
                    mine.pop(key, None)
                else:
                    mine[key] = one
        full = json.loads(b"".join(await view.encoded("all", "json", gzip=False)))
        assert mine == by_id(full)
        code = delta["applications"]["apps__hashcode"]
        assert code == full["applications"]["apps__hashcode"]


def by_id(response: Any) -> dict[tuple[str, str], Any]:
    return {
        (app["name"], one["instanceId"]): one
        for app in response["applications"]["application"]
        for one in app["instance"]
    }
