"""Tests for the request that reads and writes an application's record."""

import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, connected, connection_string_for
from tests.virtual.deployment import advance
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
    Placement,
    RecordedProgram,
    RecordedRelease,
)
from waypost._base.protocol.native.commands import Apply, Attach, PutApplication, RecordRun
from waypost._base.protocol.native.declarations import DeclaredWorker
from waypost._base.protocol.versions import NEWEST
from waypost._client.admin import (
    read_application,
    read_audit,
    read_backup,
    request_access,
    write_application,
)
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost.errors import Denied, Invalid, Rejected, Unauthenticated
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

VERSION = "r1-abcdef"
DEPLOY = 1_800_000_000_000
PLACEMENT = Placement(version=VERSION, folder="/srv/r1", replicas=50, build="1", deploy=DEPLOY)
API = RecordedProgram(service="api", kind="service", machines={"m1": PLACEMENT})
MAIL = RecordedProgram(service="mail", kind="worker")
SHOP = ApplicationRecord(source="shop", deploy=DEPLOY, programs={"api": API, "mail": MAIL})
API_ON_M1 = Departure(program="api", service="api", machine="m1", holder="")


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "data")) as server:
        yield server


async def put(server: LocalServer, record: ApplicationRecord, *departures: Departure) -> None:
    await write_application(connection_string_for(server), record, 0, departures)


async def read(server: LocalServer) -> ApplicationState:
    return await read_application(connection_string_for(server), "shop")


def with_api(**changes: Any) -> ApplicationRecord:
    return replace(SHOP, programs={"api": replace(API, **changes)})


async def test_admin_reads_what_it_has_written(server: LocalServer) -> None:
    admin = connection_string_for(server, await allow(server, "ann", admin=True, register=()))
    nothing = ApplicationState(record=None, cluster_version=NEWEST)
    assert await read_application(admin, "shop") == nothing

    await write_application(admin, SHOP, 0, [])

    written = ApplicationState(record=SHOP, cluster_version=NEWEST)
    assert await read_application(admin, "shop") == written
    with pytest.raises(Rejected, match="Another deploy of 'shop' has begun"):
        await write_application(admin, replace(SHOP, deploy=DEPLOY + 1), 0, [])


@pytest.mark.parametrize(
    "grants",
    [{"viewer": True}, {"operate": ("*",)}, {"register": ("api",)}, {"deploy": ("api",)}],
    ids=["viewer", "operator", "program", "machine"],
)
async def test_only_an_admin_reads_or_writes_a_record(
    server: LocalServer, grants: dict[str, Any]
) -> None:
    other = connection_string_for(server, await allow(server, "other", **grants))

    with pytest.raises(Denied):
        await write_application(other, SHOP, 0, [])
    with pytest.raises(Denied):
        await read_application(other, "shop")
    assert not server.node.catalog.applications


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_anonymous_client_is_denied_once_there_is_an_admin() -> None:
    async with running_server() as server:
        await write_application(server.native_address, SHOP, 0, [])
        request = AccessRequest("allow", "ann", Grants(admin=True), sha256_of("token"))
        await request_access(server.native_address, request)

        with pytest.raises(Denied):
            await read_application(server.native_address, "shop")
        with pytest.raises(Denied):
            await write_application(server.native_address, SHOP, 0, [])


async def test_largest_lists_are_accepted(server: LocalServer) -> None:
    names = tuple(f"n{number}" for number in range(200))
    folders = tuple(name.ljust(1_000, "x") for name in names[:100])
    api = replace(API, machines=dict.fromkeys(names, PLACEMENT), data=names, history=names[:100])
    record = replace(
        SHOP,
        releases=tuple(RecordedRelease(folder=folder) for folder in folders),
        programs=dict.fromkeys(names, API) | {names[0]: api},
        successes={"migrate": dict.fromkeys(folders, names)},
    )

    await put(server, record, *[API_ON_M1] * 1_500)

    assert (await read(server)).record == record


@pytest.mark.parametrize(
    "command",
    [
        PutApplication(replace(SHOP, source=""), 0),
        PutApplication(replace(SHOP, deploy=2**62), 0),
        PutApplication(replace(SHOP, completed=-1), 0),
        PutApplication(replace(SHOP, current="x" * 5_000), 0),
        PutApplication(replace(SHOP, unfinished=("x" * 4_000,) * 200), 0),
        PutApplication(replace(SHOP, successes={"job": {"\x1b": ()}}), 0),
        PutApplication(with_api(service=" "), 0),
        PutApplication(with_api(machines={"": PLACEMENT}), 0),
        PutApplication(with_api(retired={"m1": replace(PLACEMENT, replicas=51)}), 0),
        PutApplication(SHOP, 0, (replace(API_ON_M1, machine=""),)),
    ],
)
@pytest.mark.open_registry("It secures the registry by itself.")
async def test_node_refuses_a_malformed_write(command: PutApplication) -> None:
    async with running_server() as server:
        with pytest.raises(Invalid):
            await server.features.applications.handle(command)


async def test_service_names_are_stored_in_canonical_form(server: LocalServer) -> None:
    await put(server, with_api(service="API"))

    assert (await read(server)).record == with_api(service="api")


async def test_departure_disconnects_only_its_machine(server: LocalServer) -> None:
    await allow(server, "api")
    tokens = {machine: secrets.token_hex() for machine in ("m1", "m2")}
    for machine, token in tokens.items():
        await administer(server, "obtain", "api", sha256=sha256_of(token), holder=machine)

    async with connected(server, tokens["m1"]) as left, connected(server, tokens["m2"]) as kept:
        await put(server, SHOP, API_ON_M1)

        kind, _, body = await left.frame()
        assert (kind, wire.decode_fault(body).code) == (wire.FAULT, Unauthenticated.code)
        await kept.register("api", "a")

    assert server.node.catalog.find("api", "a")


async def test_audit_log_omits_the_record_and_its_rewrites(server: LocalServer) -> None:
    await put(server, SHOP)
    await put(server, replace(SHOP, serial=1))
    await put(server, replace(SHOP, serial=2, completed=DEPLOY), API_ON_M1)

    chunks = [chunk async for chunk in read_audit(connection_string_for(server), 60_000)]
    actions = [json.loads(line)["did"][0] for line in b"".join(chunks).splitlines()]

    expected = {"what": "put-application", "source": "shop", "deploy": DEPLOY}
    assert [action for action in actions if action["what"] == "put-application"] == [
        expected,
        expected | {"departures": ["api on m1"]},
    ]


@pytest.mark.grants("admin")
async def test_restored_programs_are_alive_for_10_s(tmp_path: Path) -> None:
    async with running_server(NodeConfig(data_dir=str(tmp_path / "old"))) as server:
        await write_application(server.native_address, SHOP, 0, [])
        instance = Instance("api", f"m1-{VERSION}-1", "127.0.0.2", 80, version=VERSION)
        await server.registry.register(instance, ttl_ms=60_000)
        await server.registry.write(
            [
                Apply("shop", workers={"mail": DeclaredWorker()}),
                Attach("session", "lost-node", 8_000, 2_000),
                RecordRun("mail", "run", "M2.example", VERSION, session="session"),
            ]
        )
        chunks = [chunk async for chunk in read_backup(server.native_address, "linearizable")]

    (tmp_path / "backup").write_bytes(b"".join(chunks))
    restore(tmp_path / "backup", tmp_path / "new", name="local")
    await advance(600)

    async with running_server(NodeConfig(data_dir=str(tmp_path / "new"))) as server:
        await advance(5)
        state = await read_application(server.native_address, "shop")
        assert (state.record, state.alive) == (SHOP, {"m1": ("api",), "m2": ("mail",)})

        await advance(6)
        assert not (await read_application(server.native_address, "shop")).alive
        assert server.node.catalog.find("api", instance.id)
