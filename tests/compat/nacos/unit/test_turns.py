"""A Nacos request that waits for a time slice does so in the turn of its own tenant."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.nacos_peer import Peer
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow
from tests.unit.security.turns import accounts as accounts  # noqa: PLC0414
from waypost._base.protocol.access.identities import sha256_of
from waypost._compat.nacos.logins import login_token

pytestmark = pytest.mark.slow


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path)) as server:
        yield server


async def test_nacos_request_waits_in_the_turn_of_its_identity(
    server: LocalServer, accounts: list[str]
) -> None:
    token = await allow(server, "web")
    peer = await Peer.connect(server.addresses["nacos"])
    peer.token = login_token(server.node, "web", sha256_of(token))
    await peer.find("web")
    accounts.clear()
    await peer.find("web")
    peer.transport.abort()

    assert set(accounts) == {"web"}
