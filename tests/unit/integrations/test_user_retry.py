"""The user's own urllib3 ``Retry`` has the same effect by name as by address."""

import asyncio
import io
from typing import Any

import pytest
import requests
from urllib3 import Retry

import waypost
from tests.support.replicas import Replicas, replicas
from tests.support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("library", ["requests", "urllib3"])]


def send(library: str, balancer: Any, retry: Any, method: str, url: str, body: Any = None) -> Any:
    """Return the status and the number of retries, or the type of the exception."""
    try:
        if library == "urllib3":
            with waypost.urllib3.PoolManager(balancer, retries=retry) as manager:
                raw = manager.request(method, url, body=body, timeout=TIMEOUT_S)
        else:
            with requests.Session() as session:
                session.mount("http://", waypost.requests.Adapter(balancer, max_retries=retry or 0))
                raw = session.request(method, url, data=body, timeout=TIMEOUT_S).raw
    except Exception as error:
        return type(error)
    return raw.status, len(raw.retries.history)


async def by_name(
    servers: Replicas, library: str, retry: Any, method: str, body: Any = None
) -> Any:
    url = "http://orders/"
    return await asyncio.to_thread(send, library, servers.balancer(), retry, method, url, body)


@pytest.mark.parametrize(
    ("method", "faults", "retry"),
    [
        ("GET", ["503", "429"], Retry(3, status_forcelist=[429, 503])),
        ("GET", ["404"], Retry(3, status_forcelist=[404])),
        ("GET", ["503"] * 3, Retry(2, status_forcelist=[503])),
        ("GET", ["503"] * 3, Retry(2, status_forcelist=[503], raise_on_status=False)),
        ("GET", ["429 Wait\r\nRetry-After: 0\r\nX:"], Retry(1)),
        ("GET", ["429 Wait\r\nRetry-After: 0\r\nX:"], None),
        ("GET", ["/a", "/b"], Retry(redirect=1)),
        ("POST", ["503"], Retry(3, status_forcelist=[503])),
        ("POST", ["503"], Retry(3, status_forcelist=[503], allowed_methods=None)),
        ("POST", ["closes"], Retry(3)),
        ("POST", ["closes"], None),
        ("POST", ["closes"], False),
        ("POST", ["closes"], Retry(3, allowed_methods=["POST"])),
        ("POST", ["closes"] * 2, Retry(1, allowed_methods=["POST"])),
        ("POST", ["breaks off"], Retry(1, allowed_methods=["POST"])),
    ],
)
async def test_retry_gives_the_same_result_as_by_address(
    library: str, method: str, faults: list[str], retry: Any
) -> None:
    async with replicas(*faults, count=1) as plain, replicas(*faults, count=1) as servers:
        url = f"http://127.0.0.1:{plain.ports[0]}/"
        expected = await asyncio.to_thread(send, library, None, retry, method, url)

        assert await by_name(servers, library, retry, method) == expected
        assert len(servers.requests) == len(plain.requests)


@pytest.mark.parametrize("retry", [None, False, Retry(2)])
async def test_unreachable_service_raises_the_same_error(library: str, retry: Any) -> None:
    async with replicas(count=0, dead=2) as servers:
        expected = send(library, None, retry, "POST", f"http://127.0.0.1:{servers.ports[0]}/")

        assert await by_name(servers, library, retry, "POST") is expected


async def test_only_the_first_retry_of_a_failing_service_makes_max_attempts(library: str) -> None:
    async with replicas(*["503"] * 20, count=5) as servers:
        retry = Retry(1, status_forcelist=[503], raise_on_status=False)

        assert await by_name(servers, library, retry, "GET") == (503, 1)
        assert len(servers.requests) == 3 + 1


async def test_retry_rewinds_file_but_never_resends_generator(library: str) -> None:
    async with replicas("503", "", "503") as servers:
        retry = Retry(1, status_forcelist=[503])

        assert await by_name(servers, library, retry, "PUT", io.BytesIO(b"body")) == (200, 1)
        assert await by_name(servers, library, retry, "PUT", iter([b"body"])) == (503, 0)
        assert [b"body" in each for each in servers.bodies] == [True] * 3
