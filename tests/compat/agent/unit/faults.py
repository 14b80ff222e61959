"""The faults that an agent must survive: a cut link, an expired login and a full disk."""

import errno

from tests.compat.agent.running import RunningAgent
from tests.support.nodes import LocalServer
from tests.support.secured import administer, connection_string_for
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of

LIFETIME_MS = 3_600_000
TOKEN = "0123456789abcdef" * 4


async def cut(relay: Relay, agent: RunningAgent) -> None:
    relay.cut()
    await agent.wait_for_sync(is_in_sync=False)


def through(relay: Relay, server: LocalServer, token: str) -> str:
    return connection_string_for(server, token).replace(server.native_address, relay.address)


async def allow_briefly(server: LocalServer, name: str, grants: Grants) -> None:
    await administer(server, "allow", name, grants, sha256_of(TOKEN), LIFETIME_MS)


async def expire(server: LocalServer) -> None:
    node = server.node
    now_ns = node.clock()
    node.writes.cluster_clock.follow(node.writes.cluster_ms(now_ns) + LIFETIME_MS, now_ns)
    await wait_until(lambda: node.catalog.identities.by_expired_hash, "the token expires")


def fill_disk(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")
