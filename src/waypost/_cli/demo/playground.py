"""The sample system behind ``waypost demo console``: three nodes and a small online shop.

The nodes are child processes. The shop's instances are HTTP servers in this process. They send real
requests to each other, each through its own registry client.
"""

import asyncio
import itertools
import threading
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import httpx2

import waypost
from waypost._base.net.free_ports import free_ports
from waypost._base.net.host_port import split_host_port
from waypost._base.os.rng import random
from waypost._cli.demo.processes import DemoProcess, DemoProcesses
from waypost._cli.demo.screen import DemoScreen
from waypost._cli.ui import PageServer, RegistryHttp
from waypost.errors import WaypostError

# How long a killed node stays down before it is restarted. The delay gives the user time to see the
# outage in the console.
AWAY_S: Final = 10.0

# The services of the sample shop. Each service name maps to a pair: the latency of each instance in
# milliseconds, and the names of the services that it calls.
SHOP: Final = {
    "web": ((5, 5), ("orders", "search")),
    "orders": ((20, 20, 70), ("billing", "stock")),
    "search": ((15, 15), ("stock",)),
    "billing": ((30, 30), ()),
    "stock": ((10, 10, 10), ()),
}


async def run_playground(screen: DemoScreen, processes: DemoProcesses, _directory: str) -> None:
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    server = ",".join(addresses.values())
    members = ",".join(f"{name}={address}" for name, address in addresses.items())
    nodes: dict[str, DemoProcess] = {}

    async def start(name: str) -> None:
        port = str(split_host_port(addresses[name])[1])
        nodes[name] = await processes.start_registry(
            "--port", port, "--cluster", members, name=name
        )

    async def kill(registry: waypost.Registry, count: int) -> None:
        """Kill ``count`` nodes, beginning with the leader, and restart them after ``AWAY_S``."""
        is_any_node_down = len(nodes) != len(addresses)
        if is_any_node_down:
            return

        leader = (await registry.status()).leader
        leader_first = sorted(nodes, key=lambda name: name != leader)
        victims = leader_first[:count]
        screen.narrate(f"Killing {' and '.join(victims)} (kill -9) and restarting in {AWAY_S:g} s")
        for name in victims:
            processes.kill(nodes.pop(name))

        await asyncio.sleep(AWAY_S)
        await asyncio.gather(*map(start, victims))

    screen.act("Starting three nodes and a sample online shop")
    await asyncio.gather(*map(start, addresses))
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        registry = await stack.enter_async_context(waypost.connect(server, cache_dir=None))
        for service, (latencies_ms, _) in SHOP.items():
            for number, latency_ms in enumerate(latencies_ms, 1):
                tasks.create_task(_instance(server, service, number, latency_ms))

        page = stack.enter_context(PageServer(0, await asyncio.to_thread(RegistryHttp, server)))
        # The demo registry requires no authentication, so this key does not need to be secret.
        # Requiring a key still blocks cross-site requests, because other websites cannot set the
        # custom header that carries the key.
        page.key = "open"

        submit = partial(asyncio.run_coroutine_threadsafe, loop=asyncio.get_running_loop())
        page.actions = {
            "/demo/kill-leader": lambda: submit(kill(registry, 1)),
            "/demo/kill-majority": lambda: submit(kill(registry, 2)),
        }

        threading.Thread(target=page.serve_forever, daemon=True).start()
        stack.callback(page.shutdown)

        screen.narrate(f"The console is at http://{page.host}/")
        screen.narrate(f"For a terminal view, run: waypost list services --server {addresses['a']}")
        screen.narrate("Press Ctrl-C to stop.")
        # The task group now waits for the shop's instances, which run until Ctrl-C cancels them.


async def _instance(server: str, service: str, number: int, latency_ms: int) -> None:
    """Serve as one instance of the shop, and keep calling the services that it depends on."""
    _, callees = SHOP[service]
    is_flaky = service == "stock" and number == 3

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(EOFError, OSError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                jitter = 0.8 + 0.4 * random()
                await asyncio.sleep(latency_ms * jitter / 1000)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.close()

    listener = await asyncio.start_server(respond, "127.0.0.1", 0)
    async with waypost.connect(server, cache_dir=None) as registry:
        registration = await registry.register(
            service,
            id=f"{service}-{number}",
            port=listener.sockets[0].getsockname()[1],
            zone="west" if number % 2 else "east",
            version="1.4.2",
            tags=["http"],
            meta={"team": "shop"},
            checks=[waypost.Check(http="/health")],
        )

        transport = waypost.httpx2.AsyncTransport(
            waypost.Balancer(registry, services=SHOP), verify=False
        )
        async with httpx2.AsyncClient(transport=transport) as http:
            for turn in itertools.count():
                await asyncio.sleep(0.25)
                with suppress(httpx2.HTTPError, WaypostError):
                    for callee in callees:
                        await http.get(f"http://{callee}/")
                    # Periodically toggle one instance's health, so that the console has changes to
                    # display.
                    step = turn % 40  # One cycle takes at least ten seconds.
                    if is_flaky and step == 8:
                        await registration.set_health("critical", "The database is not responding.")
                    elif is_flaky and step == 28:
                        await registration.set_health("passing")
