"""Test the rollout methods of the Python client."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer
from tests.support.waiting import TIMEOUT_S
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._client import rollouts
from waypost._server.features.rollouts import routing
from waypost.errors import Invalid, Unavailable, UnknownRollout

pytestmark = pytest.mark.grants("operate")


@pytest.fixture
async def registry(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[waypost.Registry]:
    """Return a client whose services "a" and "b" have an instance of version 1."""
    monkeypatch.setattr(rollouts, "POLL_S", 0.01)
    async with waypost.connect(server.native_address, cache_dir=None, timeout=TIMEOUT_S) as client:
        for service in "ab":
            await client.register(service, host="127.1.0.1", port=9, version="1", ttl=0)
        yield client


@pytest.mark.slow
async def test_wait_returns_a_rollback(registry: waypost.Registry) -> None:
    await registry.register("a", host="127.1.0.2", port=9, version="2", ttl=0)
    await registry.start_rollout("a", "2", steps=[50], hold=0, require_evidence=True)

    ended = await registry.wait_for_rollout("a")

    assert (ended.state, "requires evidence" in ended.why) == ("rolled_back", True)


@pytest.mark.parametrize("version", ["2", "3"])
async def test_promote_needs_a_version_after_a_rejection(
    registry: waypost.Registry, version: str
) -> None:
    await registry.start_rollout("a", "2")
    await registry.abort_rollout("a")

    with pytest.raises(waypost.Rejected, match="'waypost rollout promote /a 2'"):
        await registry.promote_rollout("a")
    status = await registry.promote_rollout("a", version)

    assert (status.version, status.state, status.label) == (version, "completed", "promoted")


@pytest.mark.parametrize("action", ["pause", "resume", "abort"])
async def test_action_for_another_version_is_rejected(
    server: LocalServer, registry: waypost.Registry, action: str
) -> None:
    await registry.start_rollout("a", "3")

    for version, status in (("2", 409), ("3", 200)):
        body = {"action": action, "version": version}
        await server.request("/api/v1/rollouts/a", status, method="POST", json=body)


async def test_suggested_command_quotes_its_arguments(registry: waypost.Registry) -> None:
    await registry.start_rollout("my shop", "2 beta")
    await registry.abort_rollout("my shop")
    await registry.register("my shop", host="127.1.0.2", port=9, version="2 beta", ttl=0)

    status = await registry.abort_rollout("my shop")

    assert "promote '/my shop' '2 beta'" in status.warning


async def test_wait_does_not_return_the_result_of_a_later_rollout(
    registry: waypost.Registry,
) -> None:
    first = await registry.start_rollout("a", "2")
    await registry.abort_rollout("a")
    await registry.start_rollout("a", "3")

    with pytest.raises(UnknownRollout, match="replaced that of version 2"):
        await registry.wait_for_rollout(first)


async def test_closing_the_client_ends_a_wait(registry: waypost.Registry) -> None:
    started = await registry.start_rollout("a", "2")
    waiting = asyncio.create_task(registry.wait_for_rollout(started))

    await registry.close()

    with pytest.raises(Unavailable, match="closed"):
        await waiting


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("hold", "2m"),
        ("hold", float("inf")),
        ("warm_up", -1),
        ("deadline", -1),
        ("steps", "1,100"),
        ("require_evidence", "yes"),
        ("witnesses", "ann"),
        ("on_failure", "stop"),
    ],
)
async def test_error_names_the_argument(registry: waypost.Registry, name: str, value: Any) -> None:
    with pytest.raises(Invalid) as raised:
        await registry.start_rollout("a", "2", **{name: value})

    assert raised.value.field == name


async def test_long_list_omits_the_ended_rollouts_first(
    registry: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    for service in "ab":
        await registry.start_rollout(service, "2")
    await registry.abort_rollout("a")
    monkeypatch.setattr(routing, "LISTED_BYTES_MAX", 900)

    listed = await registry.rollouts()

    assert ([each.service for each in listed.rollouts], listed.has_more) == (["b"], True)


async def test_list_follows_the_grants(server: LocalServer, registry: waypost.Registry) -> None:
    for service in "ab":
        await registry.start_rollout(service, "2", witnesses=["billing"])
    grants = {"ops": Grants(operate=("a",), resolve=("a", "b")), "reader": Grants(resolve=("b",))}
    await enforce(server, grants)

    async def seen_by(name: str) -> dict[str, list[str]]:
        headers = {"authorization": f"Bearer {token_for(name)}"}
        response = await server.request("/api/v1/rollouts", headers=headers)
        assert ("billing" in str(response.json())) == (name == "ops")
        return {each["service"]: each["witnesses"] for each in response.json()["rollouts"]}

    assert await seen_by("ops") == {"a": ["billing"], "b": []}
    assert await seen_by("reader") == {"b": []}
