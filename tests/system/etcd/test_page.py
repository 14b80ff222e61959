"""Check docs/integrations/etcd.md and design/etcd-keys.md against the code and a real etcd."""

import re

from click.testing import CliRunner

from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import EtcdNode, diskless
from waypost._cli.serve.command import serve
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.settings import EtcdSettings

PAGE = (ROOT / "docs/integrations/etcd.md").read_text()
KEYS = (ROOT / "design/etcd-keys.md").read_text()


def test_every_documented_option_exists() -> None:
    offered = CliRunner().invoke(serve, ["--help"]).output
    text = re.sub(r"(?m)^etcdctl .*", "", PAGE)  # `enable_auth` runs these commands.

    for option in set(re.findall(r"--[a-z][a-z-]+", text)) - {"--auto-compaction-retention"}:
        assert option in offered, option


async def test_every_key_in_etcd_is_documented(settings: EtcdSettings) -> None:
    async def keys_of(a: EtcdNode) -> set[str]:
        prefix = a.epoch.etcd_log.keys.prefix.encode()
        found = await a.epoch.etcd_log.client.range(
            rpc.range_request(prefix + b"/", prefix + b"0", keys_only=True)
        )
        return {kv.key.decode().removeprefix(prefix.decode() + "/") for kv in found.kvs}

    async with diskless(settings) as a:
        await wait_until(lambda: a.epoch.node_leases.guard is not None)
        await a.add(1)
        before = await keys_of(a)
        await a.epoch.expirer.snapshot()
        await a.add(2)

        for key in before | await keys_of(a):
            assert f"`{_pattern(key)}`" in KEYS, key


def _pattern(key: str) -> str:
    key = re.sub(r"/\d{6}$", "/<n>", key)
    key = re.sub(r"/[0-9A-Z]{26}", "/<ulid>", key)
    return re.sub(r"^(owner|alive)/.*", r"\1/<node>", key)
