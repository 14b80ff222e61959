"""A registry that commit b9afa33 stored in etcd can still be opened and updated."""

import base64
import json
from pathlib import Path

from tests.system.etcd.world import member
from waypost._server.engine.etcd.log_setup import find_epoch
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings

SAMPLE = Path(__file__).parent / "samples" / "registry.json"
"""Its transactions in their order: keys below the prefix, and their values."""


async def test_an_old_registry_in_etcd_keeps_its_registrations_and_takes_more(
    settings: EtcdSettings,
) -> None:
    client = EtcdClient(settings)
    for transaction in json.loads(SAMPLE.read_text()):
        puts = [
            rpc.put((settings.prefix + key).encode(), base64.b64decode(value))
            for key, value in transaction
        ]
        await client.txn([], puts)
    # This is another etcd than the one that it was written to.
    await find_epoch(client, settings.prefix, accept_restored=True)
    client.close()
    async with member(settings) as a:
        assert (a.node.revision, set(a.local())) == (2, {"o-1", "o-2"})
        assert await a.register(3) == 3
