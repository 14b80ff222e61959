"""Tests for what the listings of keys and of identities reveal, and to whom."""

from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.steps import count_steps
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.commands import OpenLockSession, PutKey
from waypost._server.runtime import scheduler


async def read(server: LocalServer, name: str, path: str, status: int = 200) -> Any:
    headers = {"Authorization": f"Bearer {token_for(name)}"}
    return (await server.request(f"/api/v1/{path}", status, headers=headers)).json()


async def test_all_namespaces_are_those_with_a_readable_key() -> None:
    async with running_server() as server:
        grants = {
            "own": Grants(keys_read=("k",), namespace="a"),
            "wide": Grants(keys_read=("*/k",)),
            "none": Grants(resolve=("web",)),
        }
        await enforce(server, grants)
        everything = ["/k", "a-b/k", "a/k", "a/other", "a0/k", "b/other"]
        for key in everything:
            await server.features.keys.put(PutKey(key, b""))

        for name, expected in {
            "ann": everything,
            "own": ["a/k"],
            "wide": ["/k", "a-b/k", "a/k", "a0/k"],
            "none": [],
        }.items():
            found = [""]
            while keys := (await read(server, name, f"keys?namespace=*&limit=1&after={found[-1]}"))[
                "keys"
            ]:
                found.append("{namespace}/{key}".format(**keys[0]))
            assert found[1:] == expected
            menu = (await read(server, name, "overview"))["namespaces"]
            assert menu == sorted({key.partition("/")[0] or "/" for key in expected})

        await read(server, "own", "keys?key=other", 403)
        await read(server, "own", "keys?key=k&namespace=a0", 403)


@pytest.mark.parametrize(("pattern", "query"), [("n{}/k", "namespace=*&"), ("/k{}", "")])
async def test_page_in_the_middle_does_not_visit_the_other_keys(
    pattern: str, query: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [pattern.format(number) for number in range(10_000, 16_000)]
    path = f"keys?{query}limit=5&after={keys[4_000].removeprefix('/')}"
    async with running_server() as server:
        for first in range(0, len(keys), 500):
            await server.registry.write([PutKey(key, b"") for key in keys[first : first + 500]])
        await enforce(server, {"reader": Grants(keys_read=("*",) if not query else ("*/k",))})
        await read(server, "reader", path)
        monkeypatch.setattr(scheduler.Scheduler, "has_time", lambda _: True)

        with count_steps() as meter:
            page = await read(server, "reader", path)

    assert ["{namespace}/{key}".format(**each) for each in page["keys"]] == keys[4_001:4_006]
    assert meter.longest < 2 * len(keys)


async def test_lock_holder_from_another_namespace_is_hidden() -> None:
    async with running_server() as server:
        grants = {
            "job": Grants(keys=("*",), namespace="a"),
            "near": Grants(keys_read=("*",), namespace="a"),
            "far": Grants(keys_read=("*/k",)),
        }
        await enforce(server, grants)
        act_as(server, "job")
        request = OpenLockSession("", "nightly", "m1", 60_000, "release", 0)
        _, session = await server.features.lock_sessions.open(request, "a")
        await server.features.keys.put(PutKey("a/k", b"", acquire=session))

        holder = {"name": "nightly", "identity": "job", "machine": "m1"}
        for name, expected in ("ann", holder), ("near", holder), ("far", None):
            (key,) = (await read(server, name, "keys?namespace=a"))["keys"]
            assert key["locked_by"]
            assert key["holder"] == expected


async def test_identities_list_the_holder_and_the_end_of_each_token() -> None:
    async with running_server() as server:
        await enforce(server)
        handle = server.features.identities.handle
        await handle(AccessRequest("obtain", "orders", sha256=sha256_of("held"), holder="m1"))
        await handle(AccessRequest("rotate", "orders", sha256=sha256_of("new"), ms=3_600_000))

        listing = await read(server, "ann", "identities")
        assert listing["is_current"]
        (orders,) = (each for each in listing["identities"] if each["name"] == "orders")
        held, old, new = orders["valid_tokens"]
        assert held == {"holder": "m1", "ends_in_ms": -1}
        assert 3_500_000 < old["ends_in_ms"] <= 3_600_000
        assert new == {"holder": "", "ends_in_ms": -1}
