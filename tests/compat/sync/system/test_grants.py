"""Tests for a sync whose token covers only some services."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._compat.sync.backends.waypost import WaypostBackend
from waypost._compat.sync.location import parse_location
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import Unavailable


async def test_narrow_token_follows_its_services_until_quorum_is_lost(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text(generate_cluster_secret())
    async with Cluster(tmp_path, secret_file=str(secret), must_be_secured=True) as cluster:
        await cluster.start()
        node = cluster.up["a"]
        await wait_until(lambda: node.node.catalog.mode == "enforced")
        token = await allow(node, "sync", resolve=("shop/*",))
        (file := tmp_path / "token").write_text(connection_string_for(node, token))
        async with waypost.connect(connection_string_for(node)) as registry:
            for name in ("pay/web", "shop/web"):
                await registry.register(name, host="127.0.0.1", port=1, ttl=0, wait=True)
            backend = WaypostBackend(parse_location("waypost://", str(file)))
            following = asyncio.create_task(backend.follow())
            await wait_until(lambda: backend.services or following.done())
            assert list(backend.services) == ["shop/web"]

        await cluster.kill("b", "c")

        with pytest.raises(Unavailable):
            await following
        await wait_until(lambda: node.node.is_cut_off and not node.registry.status().writable)
        with pytest.raises(Unavailable, match="lost quorum"):
            await backend.follow()
