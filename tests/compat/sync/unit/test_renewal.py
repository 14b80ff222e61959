"""A sync uses renewed credentials, although its watch still works with the old ones."""

import asyncio
import shutil
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import httpx2
import pytest
from lightkube import ApiError

from tests.support.certificates import Certificates
from waypost._compat.sync.backends import kubernetes
from waypost._compat.sync.backends.eureka import EurekaBackend
from waypost._compat.sync.location import parse_location
from waypost._compat.sync.pipelining import get_each

pytestmark = pytest.mark.slow


async def test_each_connection_uses_the_newest_complete_certificate(tmp_path: Path) -> None:
    files = Certificates(tmp_path / "certificates")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files.path("ca.crt"))
    tls.load_cert_chain(files.path("server.crt"), files.path("server.key"))
    tls.verify_mode = ssl.CERT_REQUIRED
    callers: list[str] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        callers.append(writer.get_extra_info("peercert")["subject"][0][0][1])
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    class Renewing(EurekaBackend):
        async def watch(self) -> None:
            await self.request("GET", "/")
            for suffix in "crt", "key":
                shutil.copy(files.path(f"server.{suffix}"), files.path(f"client.{suffix}"))
                await self.request("GET", "/")
            await get_each(self._http.base_url, self._tls, {}, ["x"], lambda *_: None)

    ca, cert, key = map(files.path, ("ca.crt", "client.crt", "client.key"))
    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=tls) as server:
        port = server.sockets[0].getsockname()[1]
        url = f"eureka://127.0.0.1:{port}?ca={ca}&cert={cert}&key={key}"
        await Renewing(parse_location(url)).follow()

    assert callers == ["client", "client", "server", "server"]


async def test_refused_write_ends_the_watch_of_kubernetes(monkeypatch: pytest.MonkeyPatch) -> None:
    request = httpx2.Request("GET", "https://127.0.0.1")
    response = httpx2.Response(401, json={"code": 401, "message": "expired"}, request=request)
    refusal = ApiError(request=request, response=response)
    is_watching = asyncio.Event()

    async def watch(*_args: object, **_options: object) -> AsyncIterator[None]:
        is_watching.set()
        await asyncio.Event().wait()
        yield

    client = MagicMock(watch=watch, close=AsyncMock(), delete=AsyncMock(side_effect=refusal))
    client.list.side_effect = [MagicMock(), refusal]
    monkeypatch.setattr(kubernetes, "AsyncClient", MagicMock(return_value=client))
    backend = kubernetes.KubernetesBackend(parse_location("kubernetes://127.0.0.1"))
    following = asyncio.create_task(backend.follow())
    await is_watching.wait()

    with pytest.raises(ExceptionGroup):
        await asyncio.create_task(backend.write([MagicMock(copy=None)]))

    with pytest.raises(ApiError):
        await asyncio.wait_for(following, kubernetes.LIST_EVERY_S / 4)
