"""A secured cluster of three nodes that gives every page of the console something to show."""

import asyncio
import secrets
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import httpx2

from tests.support import applications
from tests.support.nodes import UNVERIFIED, server_in_thread
from tests.support.ports import free_ports
from tests.support.process_cluster import ClusterProcesses
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.waiting import TIMEOUT_S
from tests.system.console.shop import SHOP, Shop
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native.commands import PutApplication, Register
from waypost._server.app import Server, ServerThread
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost.model import Instance


class Showcase(NamedTuple):
    url: str
    """The console's address, with HTTPS."""
    token: str
    """An admin's token, because only an admin sees every page and button."""


@contextmanager
def showcase(folder: Path) -> Iterator[Showcase]:
    """Run the shop with a rollout, keys, a lock, an application and the other site "west"."""
    with ExitStack() as stack:
        west = stack.enter_context(server_in_thread(datacenter="west"))
        far = Register(Instance("warehouse", "warehouse-1", "127.0.0.1", 1))
        west.submit(west.server.registry.write([far])).result()

        (https_port,) = free_ports(1)
        node = _start_cluster(stack, folder, https_port, {"west": west.server.native_address})
        token = node.submit(allow(node.server, "ann", admin=True)).result()
        shown = Showcase(f"https://127.0.0.1:{https_port}/", token)
        node.submit(_add_application(node.server)).result()

        # The shop needs a loop that runs while the test blocks, and the other site's is idle.
        programs = AsyncExitStack()
        stack.callback(lambda: west.submit(programs.aclose()).result())
        west.submit(_open_shop(programs, node.server, shown)).result()
        yield shown


def _start_cluster(
    stack: ExitStack, folder: Path, https_port: int, sites: dict[str, str]
) -> ServerThread:
    """Start the nodes, and return "a". It runs in this process, so that it takes any command."""
    secret = folder / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    cluster = ClusterProcesses(folder, "--secret-file", str(secret), "--https-port", "0")
    stack.callback(cluster.stop)
    for name in "bc":
        cluster.nodes[name].begin()

    members = {name: node.address for name, node in cluster.nodes.items()}
    config = NodeConfig(
        name="a",
        data_dir=str(folder / "a"),
        secret_file=str(secret),
        must_be_secured=True,
        address=members["a"],
        initial_cluster=members,
    )
    _, port = split_host_port(members["a"])
    return stack.enter_context(
        server_in_thread(config, native_port=port, https_port=https_port, sites=sites)
    )


async def _add_application(node: Server) -> None:
    """Imitate a deploy of a service and of a singleton, because a real one needs systemd."""
    replicas = [applications.api_replica(machine) for machine in ("m1", "m2")]
    record = applications.shop(*(applications.placed(name, "m1", "m2") for name in ("api", "mail")))
    commands = [
        *applications.singleton_commands(),
        *replicas,
        PutApplication(record, record.deploy),
    ]

    written = await write_for(node.node, OperatorPrincipal(node.node.writes), commands)
    for outcome in written.outcomes:
        unwrap(outcome)


async def _open_shop(stack: AsyncExitStack, node: Server, shown: Showcase) -> None:
    token = await allow(node, "store", register=tuple(SHOP), keys=("jobs/",))
    shop = Shop([connection_string_for(node, token)], stack)
    await shop.open(SHOP)
    await stack.enter_async_context(shop.clients["web"].lock("jobs/report", ttl=60))
    await asyncio.gather(*(shop.add("orders", n, SHOP["orders"], "2.15") for n in (5, 6)))

    async with httpx2.AsyncClient(
        base_url=f"{shown.url}api/v1",
        headers=bearer(shown.token),
        verify=UNVERIFIED,
        timeout=TIMEOUT_S,
    ) as http:
        key = {"key": "config/currency", "value": "EUR", "revision": 0}
        (await http.post("keys", json=key)).raise_for_status()
        plan = {"version": "2.15", "hold_ms": 3_600_000}  # It outlasts the tests.
        (await http.put("rollouts/orders", json=plan)).raise_for_status()
