"""A sample shop whose services call each other over real connections, for the screenshots."""

import asyncio
import math
import random
import time
from contextlib import AsyncExitStack, suppress
from typing import NamedTuple

import httpx2

import waypost
from tests.support.waiting import TIMEOUT_S
from waypost.errors import WaypostError


class Service(NamedTuple):
    instances: int
    latency_ms: float
    calls: dict[str, float] = {}  # noqa: RUF012
    """The calls per second to each service."""
    error_rate: float = 0.0


SHOP = {
    "web": Service(4, 9, {"orders": 40, "search": 12, "cart": 8, "accounts": 5}),
    "mobile-api": Service(3, 9, {"orders": 15, "search": 4, "accounts": 2}),
    "orders": Service(4, 18, {"payments": 5, "stock": 6, "shipping": 2}, 0.002),
    "search": Service(3, 35, {"catalog": 6, "ranking": 4}),
    "cart": Service(2, 6, {"pricing": 4, "stock": 2}),
    "accounts": Service(2, 11, {"sessions": 3}),
    "payments": Service(3, 80, {"fraud": 3, "ledger": 2}),
    "shipping": Service(2, 45, {"geocoder": 3, "labels": 1}),
    "catalog": Service(3, 8, {"images": 2}),
    "stock": Service(3, 7),
    "pricing": Service(2, 4),
    "ranking": Service(2, 120),
    "sessions": Service(2, 2),
    "fraud": Service(2, 60),
    "ledger": Service(3, 14),
    "geocoder": Service(2, 150, error_rate=0.03),  # Too few errors to degrade it.
    "labels": Service(1, 30),
    "images": Service(4, 22),
} | dict.fromkeys(
    (
        *("audit", "backoffice", "coupons", "email", "exports", "invoices"),
        *("loyalty", "push", "returns", "reviews", "taxes", "translations"),
    ),
    Service(2, 10),
)
TEAMS = ("ads", "data", "growth", "logistics", "platform", "risk", "support")


def shop_of(size: int) -> dict[str, Service]:
    """Return the shop, with other teams' services added until there are ``size`` services."""
    names = [f"{TEAMS[n % len(TEAMS)]}-worker-{n}" for n in range(size - len(SHOP))]
    calling = {
        name: Service(2, 10, dict.fromkeys(("accounts", names[-n - 1], names[n + 1]), 0.1))
        for n, name in enumerate(names[: len(names) // 16])
    }
    return SHOP | dict.fromkeys(names, Service(2, 10)) | calling


class Shop:
    """Runs all instances in this process. Each service that makes calls has its own client."""

    def __init__(self, nodes: list[str], stack: AsyncExitStack) -> None:
        self._nodes, self._stack = nodes, stack
        self.clients: dict[str, waypost.Registry] = {}

    async def open(self, services: dict[str, Service]) -> None:
        shared = await self._connect()
        for name, service in services.items():
            self.clients[name] = await self._connect() if service.calls else shared
        await asyncio.gather(
            *(
                self.add(name, number, service, "2.14" if name == "orders" else "1.4.2")
                for name, service in services.items()
                for number in range(1, service.instances + 1)
            )
        )
        for name, service in services.items():
            if service.calls:
                balancer = waypost.Balancer(self.clients[name], services=list(service.calls))
                transport = waypost.httpx2.AsyncTransport(balancer, verify=False)
                http = await self._stack.enter_async_context(
                    httpx2.AsyncClient(transport=transport)
                )
                for callee, rate in service.calls.items():
                    # Each caller waits for its response, so a busy machine only lowers the rate.
                    callers = math.ceil(rate / 8)
                    for _ in range(callers):
                        task = asyncio.create_task(self._keep_calling(http, callee, rate / callers))
                        self._stack.callback(task.cancel)

    async def _connect(self) -> waypost.Registry:
        client = waypost.connect(random.choice(self._nodes), cache_dir=None, timeout=TIMEOUT_S)
        return await self._stack.enter_async_context(client)

    async def add(
        self, name: str, number: int, service: Service, version: str
    ) -> waypost.Registration:
        """Start and register one instance."""

        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(EOFError, OSError, asyncio.CancelledError):
                while await reader.readuntil(b"\r\n\r\n"):
                    # The simulated latency.
                    await asyncio.sleep(service.latency_ms * random.lognormvariate(0, 0.4) / 1000)
                    status = 503 if random.random() < service.error_rate else 200
                    writer.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)
            writer.close()

        listener = await asyncio.start_server(respond, "127.0.0.1", 0)
        self._stack.callback(listener.close)
        is_broken = (name, number) == ("stock", 3)
        return await self.clients[name].register(
            name,
            id=f"{name}-{number}",
            port=listener.sockets[0].getsockname()[1],
            zone=("east", "west")[number % 2],
            version=version,
            tags=["http"],
            checks=[waypost.Check(tcp="127.0.0.1:5432", interval=1)] if is_broken else [],
        )

    async def _keep_calling(self, http: httpx2.AsyncClient, service: str, rate: float) -> None:
        while True:
            due_s = time.monotonic() + random.uniform(0.5, 1.5) / rate
            with suppress(httpx2.HTTPError, WaypostError):
                await http.get(f"http://{service}/")
            await asyncio.sleep(due_s - time.monotonic())
