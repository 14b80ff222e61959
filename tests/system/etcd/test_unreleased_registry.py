"""A registry that an unreleased build stored in etcd is rejected."""

import asyncio
import base64
import contextlib
import json
from pathlib import Path

from tests.support.paths import SAMPLES
from tests.support.processes import FREE_PORTS, Cli
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings


async def test_unreleased_registry_is_left_unchanged(
    settings: EtcdSettings, tmp_path: Path
) -> None:
    prefix = settings.prefix.encode()
    everything = [rpc.get(prefix + b"/", prefix + b"0")]
    options = ["--etcd", settings.endpoints[0], "--etcd-prefix", settings.prefix]
    with contextlib.closing(EtcdClient(settings)) as client:
        for puts in json.loads((SAMPLES / "unreleased/etcd.json").read_text()):
            await client.txn(
                [], [rpc.put(prefix + key.encode(), base64.b64decode(value)) for key, value in puts]
            )
        before = (await client.snapshot_of(everything)).ranges[0].kvs

        serve = "serve", "--name", "a", "--accept-data-loss", *FREE_PORTS
        for command in (serve, ("cluster", "init")):
            result = await asyncio.to_thread(Cli(tmp_path).spawn, *command, *options)

            assert result.code == 65
            assert "was written by an earlier, unreleased build" in result.err
        assert (await client.snapshot_of(everything)).ranges[0].kvs == before != []
