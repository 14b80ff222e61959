"""Check docs/how-to/etcd.md and design/etcd-keys.md against the code and a real etcd."""

import re

from click.testing import CliRunner

from tests.support.paths import ROOT
from tests.system.etcd.world import Member, member, until
from waypost._cli.serve.command import serve
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.settings import EtcdSettings

PAGE = (ROOT / "docs/how-to/etcd.md").read_text()
KEYS = (ROOT / "design/etcd-keys.md").read_text()


def test_every_option_of_the_page_exists() -> None:
    offered = CliRunner().invoke(serve, ["--help"]).output

    for option in set(re.findall(r"--[a-z][a-z-]+", PAGE)) - {"--auto-compaction-retention"}:
        assert option in offered, option


async def test_every_key_in_etcd_is_on_the_page(settings: EtcdSettings) -> None:
    async def keys_of(a: Member) -> set[str]:
        prefix = a.part.log.keys.prefix.encode()
        found = await a.part.log.client.range(
            rpc.range_request(prefix + b"/", prefix + b"0", keys_only=True)
        )
        return {kv.key.decode().removeprefix(prefix.decode() + "/") for kv in found.kvs}

    async with member(settings) as a:
        await until(lambda: a.part.node_leases.guard is not None)
        await a.register(1)
        before = await keys_of(a)
        await a.part.expirer.snapshot()
        await a.register(2)

        for key in before | await keys_of(a):
            assert f"`{_pattern(key)}`" in KEYS, key


def _pattern(key: str) -> str:
    key = re.sub(r"/\d{6}$", "/<n>", key)
    key = re.sub(r"/[0-9A-Z]{26}", "/<ulid>", key)
    return re.sub(r"^(owner|alive)/.*", r"\1/<node>", key)
