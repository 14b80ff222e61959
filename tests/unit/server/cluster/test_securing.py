"""A registry that is configured to be secure accepts no request until it has been secured."""

import asyncio
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from waypost._base.net.operator_socket import operator_connection_string
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._client.admin import request_access
from waypost._server import app
from waypost._server.cluster.restore import restore
from waypost._server.features.access.securing import wait_until_secured
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.errors import Invalid, Unauthenticated, Unavailable

pytestmark = pytest.mark.slow

ALLOW_INTRUDER = AccessRequest(
    "allow", "intruder", Grants(admin=True), sha256_of(token_of(b"s" * 32))
)


async def try_unauthenticated(address: str) -> None:
    """Request admin access until the node is up, and raise its final error."""
    while True:
        try:
            await request_access(address, ALLOW_INTRUDER)
        except Unauthenticated:
            raise
        except Unavailable:
            await asyncio.sleep(0)
        else:
            raise AssertionError("An unauthenticated client became an admin.")


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.usefixtures("operator_socket_access")
async def test_new_secured_registry_rejects_early_clients(tmp_path: Path, names: str) -> None:
    async with Cluster(tmp_path) as cluster:
        file = tmp_path / "secret"
        file.write_text(generate_cluster_secret())
        unauthenticated_clients = [
            asyncio.create_task(try_unauthenticated(cluster.addresses[n])) for n in names
        ]
        members = {name: cluster.addresses[name] for name in names} if len(names) > 1 else {}
        await cluster.launch(
            *names, initial_cluster=members, secret_file=str(file), must_be_secured=True
        )

        for unauthenticated in unauthenticated_clients:
            with pytest.raises(Unauthenticated):
                await unauthenticated
        operator = await asyncio.to_thread(operator_connection_string, tmp_path / "a")
        state = await request_access(operator, AccessRequest("list"))
        assert state.is_enforced
        assert [each.name for each in state.identities] == ["dns"]  # This identity has no token.


@pytest.mark.parametrize("founders", ["a", "abc"])
@pytest.mark.parametrize("must_be_secured", [True, False])
@pytest.mark.virtual_time
async def test_node_that_joins_during_the_bootstrap_starts_secured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, founders: str, must_be_secured: bool
) -> None:
    has_cluster, has_joined = asyncio.Event(), asyncio.Event()

    async def secure_late(registry: NodeRegistry, *, may_be_open: bool) -> None:
        if registry.node.name in founders:
            has_cluster.set()
            await has_joined.wait()
        await wait_until_secured(registry, may_be_open=may_be_open)

    monkeypatch.setattr(app, "wait_until_secured", secure_late)
    file = tmp_path / "secret"
    file.write_text(generate_cluster_secret())
    async with (
        Cluster(tmp_path, spares="d", secret_file=str(file)) as cluster,
        asyncio.TaskGroup() as tasks,
    ):
        members = {name: cluster.addresses[name] for name in founders} if founders != "a" else {}
        tasks.create_task(cluster.launch(*founders, initial_cluster=members, must_be_secured=True))
        await has_cluster.wait()

        seeds = (cluster.addresses["a"],)
        await cluster.launch("d", seeds=seeds, follows_only=True, must_be_secured=must_be_secured)

        with pytest.raises(Unauthenticated):
            await request_access(cluster.addresses["d"], ALLOW_INTRUDER)
        has_joined.set()


@pytest.mark.parametrize("secure", "ab")
@pytest.mark.virtual_time
async def test_one_initial_member_secures_all_from_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secure: str
) -> None:
    have_others_started = asyncio.Event()

    async def secure_late(registry: NodeRegistry, *, may_be_open: bool) -> None:
        if registry.node.name == secure:
            await have_others_started.wait()
        await wait_until_secured(registry, may_be_open=may_be_open)

    monkeypatch.setattr(app, "wait_until_secured", secure_late)
    file = tmp_path / "secret"
    file.write_text(generate_cluster_secret())
    async with Cluster(tmp_path, secret_file=str(file)) as cluster, asyncio.TaskGroup() as tasks:
        tasks.create_task(cluster.launch(secure, must_be_secured=True))
        others = [name for name in cluster.members if name != secure]

        await cluster.launch(*others)

        for name in others:
            with pytest.raises(Unauthenticated):
                await request_access(cluster.addresses[name], ALLOW_INTRUDER)
        have_others_started.set()


@pytest.mark.virtual_time
async def test_secure_node_refuses_to_serve_an_open_cluster(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(generate_cluster_secret())
    async with Cluster(tmp_path, spares="d", secret_file=str(file)) as cluster:
        await cluster.start()

        with pytest.raises(Invalid, match="--insecure"):
            await cluster.launch("d", seeds=(cluster.addresses["a"],), must_be_secured=True)


@pytest.mark.virtual_time
@pytest.mark.open_registry("It secures the registry by itself.")
async def test_secure_node_refuses_an_open_data_directory(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={})
        await cluster.register("a", "before")
        await cluster.stop()

        with pytest.raises(Invalid, match="--insecure"):
            await cluster.launch("a", must_be_secured=True, initial_cluster={})

        await cluster.launch("a", initial_cluster={})
        await cluster.assert_has("a", "before")


@pytest.mark.virtual_time
@pytest.mark.open_registry("It secures the registry by itself.")
async def test_requests_are_rejected_until_the_registry_is_secured(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={})
        node = cluster.up["a"].node
        node.startup = node.startup._replace(waits_until_secured=True)

        with pytest.raises(Unavailable, match="until the registry is secured"):
            await request_access(cluster.addresses["a"], ALLOW_INTRUDER)

        node.mark_secured()
        state = await request_access(cluster.addresses["a"], ALLOW_INTRUDER)
        assert state.identities, "the request must succeed once the node stops waiting"


@pytest.mark.virtual_time
async def test_restored_registry_stays_secured_and_keeps_given_secret(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={}, must_be_secured=True)
        _, chunks = await cluster.up["a"].registry.admin.backup("linearizable")
        (tmp_path / "backup").write_bytes(b"".join(chunks))
        secret = (tmp_path / "a" / "keys" / "cluster-secret").read_text()

        restore(tmp_path / "backup", tmp_path / "b", name="b", secret=secret)
        restore(tmp_path / "backup", tmp_path / "c", name="c")

        secrets = [(tmp_path / name / "keys" / "cluster-secret").read_text() for name in "abc"]
        assert secrets[0] == secrets[1] != secrets[2]
        await cluster.launch("b", initial_cluster={}, must_be_secured=True)
