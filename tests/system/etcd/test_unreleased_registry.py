"""A registry that an unreleased build stored in etcd is rejected."""

import asyncio
import contextlib
from pathlib import Path

from tests.support.etcd import EtcdServer
from tests.support.processes import FREE_PORTS, Cli
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings


async def test_unreleased_registry_is_left_unchanged(
    etcd: EtcdServer, settings: EtcdSettings, tmp_path: Path
) -> None:
    prefix = settings.prefix.encode()
    everything = [rpc.get(prefix + b"/", prefix + b"0")]
    options = etcd.node_options(settings.prefix)
    with contextlib.closing(EtcdClient(settings)) as client:
        current = b'{"format":1,"cluster":"e104e3087dd8123a","epoch":""}'
        await client.txn([], [rpc.put(prefix + b"/current", current)])
        before = (await client.snapshot_of(everything)).ranges[0].kvs

        serve = "serve", "--name", "a", "--accept-data-loss", *FREE_PORTS
        for command in (serve, ("cluster", "init")):
            result = await asyncio.to_thread(Cli(tmp_path).spawn, *command, *options)

            assert result.code == 65
            assert "was written by an earlier, unreleased build" in result.err
        assert (await client.snapshot_of(everything)).ranges[0].kvs == before != []
