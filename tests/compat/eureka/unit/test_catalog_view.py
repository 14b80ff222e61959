"""Data cached at an earlier revision never appears in a later Eureka response."""

import asyncio
import json
import random
from collections import Counter
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from waypost._base.protocol.native.commands import Attach, Register, Suspect
from waypost._compat.eureka.application_view import WINDOW_MS
from waypost._compat.eureka.catalog_view import NO_REGIONS, ViewSelector
from waypost._compat.eureka.encoding import Form
from waypost.model import HEALTHS, Instance

pytestmark = pytest.mark.slow

FORMS: tuple[Form, ...] = ("json", "xml")


async def change(server: LocalServer, rng: random.Random) -> None:
    """Apply a random change to one of a few instances."""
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
                await server.registry.set_health(
                    service, instance_id, health, cause="eureka_override_down"
                )
        case _:
            await suspect(server, service, instance_id)


async def suspect(server: LocalServer, service: str, instance_id: str) -> None:
    """Register an instance in a session that has lost its connection."""
    session = f"of-{service}-{instance_id}"
    done = await server.registry.write([Attach(session, "elsewhere", 60_000, 60_000)])
    attachment = done.outcomes[0]
    assert isinstance(attachment, int)
    # With a shared address, the instance could be evicted between two reads.
    instance = Instance(service, instance_id, f"{session}.invalid", 80)
    await server.registry.write([Register(instance, session), Suspect(session, attachment)])


@pytest.mark.parametrize("seed", range(3))
async def test_cached_list_equals_a_fresh_list(server: LocalServer, seed: int) -> None:
    rng = random.Random(seed)
    cached = ViewSelector(server.registry.unfiltered).view(NO_REGIONS, "")
    for _ in range(60):
        for _ in range(rng.randrange(1, 4)):
            await change(server, rng)
        form = rng.choice(FORMS)
        for listing in ("all", "delta"):
            new = ViewSelector(server.registry.unfiltered).view(NO_REGIONS, "")
            assert await cached.encoded(listing, form, gzip=False) == await new.encoded(
                listing, form, gzip=False
            )


async def test_list_built_during_changes_matches_its_hash_code(
    server: LocalServer,
) -> None:
    for number in range(300):
        await server.register(f"s{number % 3}", f"i{number}")
    view = ViewSelector(server.registry.unfiltered).view(NO_REGIONS, "")

    async def change_all() -> None:
        for number in range(0, 300, 7):
            await server.registry.set_health(f"s{number % 3}", f"i{number}", "critical")

    changing = asyncio.create_task(change_all())
    while not changing.done():
        listed = json.loads(b"".join(await view.encoded("all", "json", gzip=False)))["applications"]
        counts = Counter(one["status"] for app in listed["application"] for one in app["instance"])
        code = "".join(f"{status}_{counts[status]}_" for status in sorted(counts))
        assert listed["apps__hashcode"] == code
        await asyncio.sleep(0)
    await changing


@pytest.mark.parametrize("seed", range(3))
async def test_applying_deltas_yields_the_full_list(server: LocalServer, seed: int) -> None:
    rng = random.Random(seed)
    view = ViewSelector(server.registry.unfiltered).view(NO_REGIONS, "")
    for _ in range(20):
        await change(server, rng)
    replica = by_id(json.loads(b"".join(await view.encoded("all", "json", gzip=False))))
    catalog = server.registry.unfiltered.catalog
    for _ in range(60):
        # Move the earlier changes out of the delta window.
        catalog.now_ms += WINDOW_MS + 1
        await change(server, rng)
        delta = json.loads(b"".join(await view.encoded("delta", "json", gzip=False)))
        for app in delta["applications"]["application"]:
            for one in app["instance"]:
                key = app["name"], one["instanceId"]
                action = one.pop("actionType")
                if action == "DELETED":
                    replica.pop(key, None)
                else:
                    replica[key] = one
        full = json.loads(b"".join(await view.encoded("all", "json", gzip=False)))
        assert replica == by_id(full)
        code = delta["applications"]["apps__hashcode"]
        assert code == full["applications"]["apps__hashcode"]


def by_id(response: Any) -> dict[tuple[str, str], Any]:
    return {
        (app["name"], one["instanceId"]): one
        for app in response["applications"]["application"]
        for one in app["instance"]
    }
