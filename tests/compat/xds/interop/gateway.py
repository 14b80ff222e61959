"""Envoy in front of HTTP providers that a test can make fail."""

import asyncio
import contextlib
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import httpx
import uvicorn

from tests.compat.xds.interop.single_node import Node
from tests.support.clients.xds.programs import Envoy
from tests.support.ports import free_ports
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost.model import Health, Instance


class WebProvider:
    """uvicorn, which responds with its name and scheme unless it has a ``fault``."""

    def __init__(self, name: str, **options: Any) -> None:
        self.name, self.fault, self.requests = name, "", 0
        self.host = b""
        (self.port,) = free_ports(1)
        options |= {"interface": "asgi3", "lifespan": "off", "log_config": None}
        options["proxy_headers"] = False  # Report the scheme of the connection itself.
        self._server = uvicorn.Server(uvicorn.Config(self._serve, port=self.port, **options))
        self._thread = threading.Thread(target=self._server.run, daemon=True)
        self._thread.start()
        poll_until(lambda: self._server.started)

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        self.requests += 1
        self.host = dict(scope["headers"])[b"host"]
        await receive()
        if scope["type"] == "websocket":
            await send({"type": "websocket.accept"})
            await send({"type": "websocket.send", "text": (await receive())["text"]})
        elif self.fault == "hang":
            await receive()
        elif self.fault == "reset":
            send.__self__.transport.abort()
            await receive()
        else:
            await send({"type": "http.response.start", "status": int(self.fault or 200)})
            if scope["path"] == "/slow":
                await asyncio.sleep(16)  # Envoy's default timeout is 15 s.
            elif scope["path"] == "/pause":
                await asyncio.sleep(2)
            elif scope["path"] == "/open":
                await receive()
            body = f"{self.name} {scope['scheme']}".removesuffix(" http")
            await send({"type": "http.response.body", "body": body.encode()})

    def stop(self) -> None:
        self._server.should_exit = True
        self._thread.join()


class Gateway(contextlib.ExitStack):
    """Envoy in front of the service ``orders``."""

    def __init__(self, node: Node, directory: Path, api: str = "DELTA_GRPC") -> None:
        super().__init__()
        self._node = node
        self.envoy = self.enter_context(Envoy(directory, node.xds, "orders", api))
        self.url = f"http://{self.envoy.address}"
        self.client = self.enter_context(httpx.Client(base_url=self.url, timeout=TIMEOUT_S))

    def provider(self, name: str, **options: Any) -> WebProvider:
        """Start and register a provider, and wait until Envoy uses it."""
        provider = WebProvider(name, **options)
        self.callback(provider.stop)
        self.register(provider, meta={"scheme": "https"} if options else {})
        poll_until(lambda: self.call(1) and provider.requests, self.envoy.log)
        return provider

    def register(self, provider: WebProvider, health: Health = "passing", **fields: Any) -> None:
        instance = Instance("orders", provider.name, "127.0.0.1", provider.port, **fields)
        self._node.add(instance, health)

    def call(self, count: int, method: str = "GET", **headers: str) -> Counter[str]:
        """Count the responses by provider, and the failures by status."""
        responses = [self.client.request(method, "/", headers=headers) for _ in range(count)]
        return Counter(r.text if r.is_success else str(r.status_code) for r in responses)

    def stat(self, name: str) -> int:
        """Return a statistic of the cluster."""
        return int(self.envoy.request_admin(f"/stats?filter=^cluster.orders.{name}$").split()[1])
