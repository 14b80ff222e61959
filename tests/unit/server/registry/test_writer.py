"""Concurrent registrations share one write, and each has the result that it would have alone."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    PutIdentity,
    Register,
    RevokeIdentity,
)
from waypost._server.catalog.access.advice import OperationDenied
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.auth.principals import OperatorPrincipal, Principal, using_principal
from waypost._server.registry.writes.errors import unwrap
from waypost._server.registry.writes.full_disk import Reserve
from waypost.errors import Overloaded, ReadOnly, Rejected, Unauthenticated
from waypost.model import Instance

pytestmark = pytest.mark.slow


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
async def server(tmp_path: Path, limits: Limits) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path), limits=limits) as server:
        yield server


async def tenant(server: LocalServer, name: str, *services: str) -> Principal | None:
    token = await allow(server, name, register=services or (name,))
    return server.registry.connection_tracker.enter("http", "127.0.0.1").authenticate(token)


def register(server: LocalServer, who: Principal | None, service: str, number: int = 0) -> Any:
    instance = Instance(service, f"i{number}", "127.0.0.1", 9)

    async def request() -> Any:
        with using_principal(who):
            return await server.registry.register(instance, ttl_ms=number % 2 * 60_000)

    return asyncio.ensure_future(request())


async def kinds_of(writes: list[Any]) -> list[str]:
    results = await asyncio.gather(*writes, return_exceptions=True)
    return [type(result).__name__ for result in results]


async def test_registrations_share_a_write_only_with_the_same_sender(server: LocalServer) -> None:
    senders = {name: await tenant(server, name) for name in ("pay", "web")}
    writes: list[tuple[str, int]] = []
    server.node.observers.on_applied.append(
        lambda _, applied: writes.extend((by.name, len(each)) for by, each, _ in applied.attributed)
    )

    results = await asyncio.gather(
        *(register(server, who, name, n) for n in range(10) for name, who in senders.items())
    )

    assert writes == [("pay", 15), ("web", 15)]  # Every other instance also attaches a lease.
    for done in results:
        stored = server.registry.unfiltered.record(done.instance.service, done.instance.id)
        assert done.incarnation == stored.instance.incarnation


@pytest.mark.parametrize("limits", [Limits(instances=2)])
async def test_refusal_affects_only_its_own_registration(server: LocalServer) -> None:
    pay = await tenant(server, "pay")

    kinds = await kinds_of([register(server, pay, "pay", number) for number in (0, 2, 4)])

    assert kinds == ["Registered", "Registered", Rejected.__name__]


@pytest.mark.parametrize("limits", [Limits(writes=3)])
async def test_combined_write_cannot_exceed_the_rate(server: LocalServer) -> None:
    pay = await tenant(server, "pay")
    server.registry.connection_tracker._ledger.clock = lambda: 0

    kinds = await kinds_of([register(server, pay, "pay", number) for number in range(0, 10, 2)])

    assert kinds == ["Registered"] * 3 + [Overloaded.__name__] * 2


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (
            PutIdentity("team", Grants(register=("pay",)), b"", replaces=True),
            ["Registered", OperationDenied.__name__],
        ),
        (RevokeIdentity("team"), [Unauthenticated.__name__] * 2),
    ],
)
async def test_each_registration_is_authorized_again_after_a_change_of_the_identity(
    server: LocalServer, change: Command, expected: list[str]
) -> None:
    team = await tenant(server, "team", "pay", "web")
    with using_principal(OperatorPrincipal(server.node.writes)):
        changing = server.registry.submit([change])

    kinds = await kinds_of([register(server, team, name) for name in ("pay", "web")])

    unwrap((await changing).outcomes[0])
    assert kinds == expected
    assert server.node.catalog.service("web") is None


async def test_full_disk_refuses_each_registration(server: LocalServer) -> None:
    pay = await tenant(server, "pay")
    server.node.writes.reserve = Reserve(lambda _: False)

    kinds = await kinds_of([register(server, pay, "pay", number) for number in range(3)])

    assert kinds == [ReadOnly.__name__] * 3
    assert server.node.catalog.service("pay") is None


@pytest.mark.parametrize("limits", [Limits(writes=100)])
async def test_write_in_the_name_of_a_job_counts_toward_its_sender(server: LocalServer) -> None:
    job, nomad = await tenant(server, "job"), await tenant(server, "nomad")
    assert job is not None
    assert nomad is not None
    assert nomad.usage is not None
    server.registry.connection_tracker._ledger.clock = lambda: 0
    nomad.usage.writes.begin(100, 0)
    senders = job, nomad.acting_as(lambda _: job.identity)

    kinds = await kinds_of([register(server, who, "job", n) for n, who in enumerate(senders)])

    assert kinds == ["Registered", Overloaded.__name__]


@pytest.mark.parametrize("is_changed", [False, True], ids=["same identity", "changed identity"])
async def test_later_write_does_not_overtake_a_registration(
    server: LocalServer, is_changed: bool
) -> None:
    pay = await tenant(server, "pay")
    if is_changed:
        with using_principal(OperatorPrincipal(server.node.writes)):
            grants = Grants(register=("pay", "web"))
            await server.registry.write([PutIdentity("pay", grants, b"", replaces=True)])
    with using_principal(pay):
        first = server.registry.submit([Register(Instance("pay", "1", "127.0.0.1", 9))])
        second = server.registry.submit([Deregister("pay", "1")])

    await asyncio.gather(first, second)

    assert server.node.catalog.service("pay") is None


@pytest.mark.parametrize("limits", [Limits(connections=1)])
async def test_ended_request_does_not_count_toward_the_connection_limit(
    server: LocalServer,
) -> None:
    pay, tracker = await tenant(server, "pay"), server.registry.connection_tracker
    first, second = (tracker.enter("http", "127.0.0.1") for _ in range(2))
    first.count_toward(pay)
    with pytest.raises(Overloaded):
        second.count_toward(pay)

    first.forget()
    second.count_toward(pay)

    with pytest.raises(Overloaded):
        first.count_toward(pay)


@pytest.mark.parametrize("limits", [Limits(connections=1)])
async def test_ended_request_leaves_room_for_the_next_subject_on_its_connection(
    server: LocalServer,
) -> None:
    tracker = server.registry.connection_tracker
    connection = tracker.enter("http", "127.0.0.1")

    for account in ("a@guest", "b@guest"):
        connection.count_toward_account(account)
        assert connection.usage is tracker.accounts.usage_of_account(account)
        connection.forget()
