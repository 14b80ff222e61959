"""The proxy's names, TLS and errors, and what it reports to the balancer."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from functools import partial
from math import inf
from pathlib import Path

import httpx2
import pytest

import waypost
from tests.support.local_proxy import proxy_url
from tests.support.nodes import LocalServer
from tests.support.replicas import certified, replicas
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._apps.file.value_types import CERTIFICATES
from waypost._base.protocol.reports.traffic import Counts


@pytest.fixture
async def client() -> AsyncIterator[httpx2.AsyncClient]:
    async with httpx2.AsyncClient(verify=False, trust_env=False, timeout=TIMEOUT_S) as client:
        yield client


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "example.com"},
        {"Host": "billing.waypost"},
        {"Host": "localhost.example.com"},
        {"Host": "[::ffff:7f00:1]"},
        {"Origin": "https://example.com"},
        {"Origin": "null"},
        {"Origin": "null", "Connection": "Origin"},
        {"Sec-Fetch-Site": "cross-site"},
    ],
    ids=str,
)
async def test_web_page_cannot_use_the_proxy(client: httpx2.AsyncClient, headers: dict) -> None:
    async with replicas() as group, proxy_url(group.balancer()) as url:
        assert (await client.get(url)).is_success  # The connection remembers no permission.
        response = await client.get(url, headers=headers)

    assert (response.status_code, len(group.requests)) == (403, 1)
    assert "--allow-host" in response.text


@pytest.mark.parametrize("server_name", ["", "shop.test"])
@pytest.mark.parametrize(
    ("header", "sent", "replaced"),
    [
        ("host", "localhost:{port}", "shop.test"),
        ("host", "[::1]:{port}", "shop.test"),
        ("host", "orders", "shop.test"),
        ("host", "localhost:1", ""),
        ("host", "shop.example.com", ""),
        ("origin", "https://shop.example.com", ""),
        ("origin", "http://localhost:1", ""),
        # websocket-client 1.9 sends this origin, and python-socketio 5.20 compares it with Host.
        ("origin", "http://127.0.0.1:{port}", "http://shop.test"),
    ],
)
async def test_name_of_the_proxy_is_replaced_only_where_needed(
    client: httpx2.AsyncClient, header: str, sent: str, replaced: str, server_name: str
) -> None:
    async with (
        replicas() as group,
        proxy_url(group.balancer(server_name=server_name), allowed_hosts=["*.example.com"]) as url,
    ):
        sent = sent.format(port=httpx2.URL(url).port)
        response = await client.get(url, headers={header: sent})

    assert f"\r\n{header}: {(server_name and replaced) or sent}\r\n" in response.text


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "shop.example.com"},
        {"Origin": "https://shop.example.com"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Host": "localhost", "X-Forwarded-For": "192.0.2.1"},
    ],
    ids=str,
)
async def test_visitor_gets_a_reference_instead_of_addresses(
    client: httpx2.AsyncClient, caplog: pytest.LogCaptureFixture, headers: dict
) -> None:
    balancer = waypost.Balancer("static:orders=127.0.0.1:1", wait=0)
    async with proxy_url(balancer, allowed_hosts=["shop.example.com"]) as url:
        assert "127.0.0.1:1" in (await client.get(url)).text  # A local program gets the details.
        responses = [await client.get(url, headers=headers) for _ in range(20)]

    for response in responses:
        text, _, reference = response.text.strip().partition(" Reference: ")
        assert (response.status_code, text) == (502, "Bad Gateway.")
        assert "127.0.0.1" not in str(response.headers)
        assert f"(reference {reference}). Cannot connect to 127.0.0.1:1 " in caplog.text
    assert caplog.text.count("(reference ") < len(responses)


async def test_each_attempt_gets_the_host_that_its_instance_needs(
    client: httpx2.AsyncClient,
) -> None:
    async with replicas(count=2) as group:
        named, plain = f"localhost:{group.ports[0]}", f"127.0.0.1:{group.ports[1]}"
        balancer = waypost.Balancer(f"static:orders={named},{plain}", policy="round_robin")
        async with proxy_url(balancer) as url:
            for faults in [], ["503"], [], ["503"]:
                group.faults += faults
                text = (await client.get(url, headers={"origin": url})).text
                host = (
                    named if group.requests[-1] == group.ports[0] else url.removeprefix("http://")
                )
                assert f"\r\nhost: {host}\r\n" in text
                assert f"\r\norigin: http://{host}\r\n" in text


@pytest.mark.parametrize(
    ("query", "headers"),
    [("?a=b&X-Amz-Signature=1", {}), ("", {"Authorization": "AWS4-HMAC-SHA256 Signature=1"})],
)
async def test_signed_host_stays(client: httpx2.AsyncClient, query: str, headers: dict) -> None:
    async with replicas() as group, proxy_url(group.balancer(server_name="shop.test")) as url:
        response = await client.get(url + query, headers=headers)

    assert f"\r\nhost: {url.removeprefix('http://')}\r\n" in response.text


async def test_request_cannot_choose_its_destination() -> None:
    async with (
        replicas() as group,
        replicas(count=1) as other,
        proxy_url(group.balancer(), allowed_hosts=["*"]) as url,
        httpx2.AsyncClient(proxy=url, verify=False) as client,
    ):
        address = f"127.0.0.1:{other.ports[0]}"
        response = await client.get(f"http://{address}/a", headers={"waypost-service": "billing"})
        with pytest.raises(httpx2.ProxyError, match="400"):
            await client.get(f"https://{address}/")

    assert response.text.startswith("get /a http/1.1")
    assert "billing" not in response.text
    assert (len(group.requests), other.accepted) == (1, 0)


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("http://orders.waypost/a%2Fb?c#d", "{url}/a%2Fb?c#d"),
        ("http://orders.waypost:8080/a/", "{url}/a/"),
        ("//ORDERS.waypost/a", "{url}/a"),
        ("https://orders.waypost/a", ""),
        ("http://orders.waypost.example.com/", ""),
        ("/a", ""),
    ],
)
async def test_redirect_to_the_service_leads_to_the_proxy(
    client: httpx2.AsyncClient, location: str, expected: str
) -> None:
    async with (
        replicas(location) as group,
        proxy_url(group.balancer(server_name="orders.waypost")) as url,
    ):
        response = await client.get(url)

    assert response.headers["location"] == (expected.format(url=url) or location)


@pytest.mark.parametrize(
    ("name", "is_trusted", "status"),
    [("orders.waypost", True, 200), ("orders.waypost", False, 502), ("shop.test", True, 502)],
)
async def test_proxy_verifies_the_service_name_whatever_the_host(
    caplog: pytest.LogCaptureFixture,
    client: httpx2.AsyncClient,
    tmp_path: Path,
    name: str,
    is_trusted: bool,
    status: int,
) -> None:
    ca, certificate = certified(name, tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate)
    trust = partial(ssl.create_default_context, cafile=ca) if is_trusted else None

    async with (
        replicas(tls=tls) as group,
        proxy_url(
            group.balancer(), "https://orders", allowed_hosts=["*"], tls_context=trust
        ) as url,
    ):
        response = await client.get(url, headers={"Host": "shop.test"})

    assert (response.status_code, len(group.requests)) == (status, int(status == 200))
    assert status == 200 or "--upstream-ca" in caplog.text


@pytest.mark.parametrize(
    ("service", "fault", "status", "kind", "fix"),
    [
        ("unknown", "", 503, "destination_unavailable", "Add NAME=HOST:PORT"),
        ("orders", "dead", 502, "connection_refused", "Check that the instance runs"),
        ("orders", "closes", 502, "connection_terminated", "Check the instance's log"),
        ("orders", "2000", 502, "http_protocol_error", "tcp://"),
        ("orders", "hangs", 504, "http_response_timeout", "attempt_timeout"),
    ],
)
async def test_own_error_gives_its_cause_and_fix(
    client: httpx2.AsyncClient, service: str, fault: str, status: int, kind: str, fix: str
) -> None:
    limit_s = 1 if fault == "hangs" else None
    async with (
        replicas(fault, count=fault != "dead", dead=fault == "dead") as group,
        proxy_url(group.balancer(wait=0, attempt_timeout=limit_s), service) as url,
    ):
        response = await client.post(url)

    assert response.status_code == status
    assert response.headers["proxy-status"] == f"waypost; error={kind}"
    assert fix in response.text


async def test_caller_that_gives_up_counts_as_a_timeout(
    client: httpx2.AsyncClient, server: LocalServer
) -> None:
    address = str(server.native_address)
    async with replicas("hangs", count=2) as group, waypost.connect(address) as registry:
        for port in group.ports:
            await registry.register("orders", port=port)
        async with proxy_url(waypost.Balancer(address)) as url:
            with pytest.raises(httpx2.ReadTimeout):
                await client.get(url, timeout=2.5)

            async def is_reported() -> bool:
                text = (await server.client.get("/api/v1/traffic/orders")).text
                return '"timeout"' in text and '"proxy"' in text

            await wait_until(is_reported, "the registry has the timeout")

    assert len(group.requests) == 1


async def test_tag_selects_instances(client: httpx2.AsyncClient, server: LocalServer) -> None:
    address = str(server.native_address)
    async with replicas() as group, waypost.connect(address) as registry:
        untagged, primary, *_ = group.ports
        await registry.register("orders", port=untagged)
        await registry.register("orders", port=primary, tags=["primary"])
        balancer = waypost.Balancer(address)
        async with proxy_url(balancer, "tcp://primary.orders.service.waypost") as tagged:
            for _ in range(10):
                await client.get(tagged, headers={"Connection": "close"})

    assert group.requests == [primary] * 10


async def test_stop_lets_a_response_finish(client: httpx2.AsyncClient) -> None:
    async with replicas("streams") as group:
        async with proxy_url(group.balancer()) as url:
            response = await client.send(client.build_request("GET", url), stream=True)
            asyncio.get_running_loop().call_later(0.3, group.resume.set)

        assert await response.aread() == b"ab"


async def test_short_name_that_may_be_a_public_domain_is_refused(
    client: httpx2.AsyncClient,
) -> None:
    async with replicas() as group, proxy_url(group.balancer(), "orders.example") as url:
        assert (await client.get(url, headers={"Host": "orders.example"})).status_code == 403


@pytest.mark.parametrize(("responds", "state"), [(True, "degraded"), (False, "registered")])
async def test_tcp_instance_that_stops_responding_degrades_its_service(
    server: LocalServer, responds: bool, state: str
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.read() == b"first" and responds:
            writer.write(b"ok")
        writer.close()

    async def call(url: str, data: bytes, patience_s: float) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", httpx2.URL(url).port)
        writer.write(data)
        await asyncio.sleep(patience_s)
        writer.write_eof()
        await reader.read()
        writer.close()

    counts, details = Counts(), server.features.diagnostics.details
    server.features.traffic.on_counts.append(lambda _, __, rows, *___: counts.add(rows[0].counts))
    async with await asyncio.start_server(serve, "127.0.0.1") as cache:
        await server.register(
            "cache", "a", host="127.0.0.1", port=cache.sockets[0].getsockname()[1]
        )
        async with proxy_url(waypost.Balancer(str(server.native_address)), "tcp://cache") as url:
            await call(url, b"first", 0)
            await asyncio.gather(*(call(url, b"later", 3) for _ in range(3)))
            await wait_until(lambda: counts.requests == 4, "all connections are reported")
            assert (await details("cache")).health.state == state

            await call(url, b"first", 0)
            await wait_until(lambda: counts.requests == 5, "the repair is reported")
            assert not (await details("cache")).health.faulty


async def test_tcp_connections_take_turns_however_long_they_last() -> None:
    async with replicas(count=2) as group, proxy_url(group.balancer(), "tcp://orders") as url:
        writers = []
        for count in range(1, 11):
            _, writer = await asyncio.open_connection("127.0.0.1", httpx2.URL(url).port)
            writers.append(writer)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await wait_until(lambda count=count: len(group.requests) == count, "it has arrived")
            if group.requests[-1] == group.ports[0]:  # This instance seems to refuse each login.
                writer.close()
                await wait_until(
                    lambda: group.ports[0] not in group.connections.values(), "it ends"
                )
        for writer in writers:
            writer.close()

    assert group.requests == group.requests[:2] * 5
    assert set(group.requests) == set(group.ports)


@pytest.mark.parametrize(("settings", "status"), [({}, 503), ({"wait": TIMEOUT_S}, 200)])
async def test_only_a_chosen_wait_covers_the_first_instance(
    client: httpx2.AsyncClient, server: LocalServer, settings: dict, status: int
) -> None:
    balancer = waypost.Balancer(str(server.native_address), **settings)
    async with replicas(count=1) as group, proxy_url(balancer) as url:
        route = await balancer._router.find_async("orders.waypost")
        call = asyncio.ensure_future(client.get(url))
        await wait_until(
            lambda: call.done() or route.first_wait_at_s < inf, "the call waits or ends"
        )
        await server.register("orders", "a", host="127.0.0.1", port=group.ports[0])
        assert (await call).status_code == status


async def test_renewed_ca_file_is_used_without_a_restart(tmp_path: Path) -> None:
    ca, _ = certified("orders.waypost", tmp_path)
    trust = CERTIFICATES.parse(str(ca))
    old_ca = ca.read_bytes()
    _, certificate = certified("orders.waypost", tmp_path)
    new_ca = ca.read_bytes()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate)

    for content, status in (old_ca, 502), (new_ca, 200), (new_ca[:200], 200):
        ca.write_bytes(content)
        async with (
            replicas(tls=tls) as group,
            proxy_url(group.balancer(), "https://orders", tls_context=trust) as url,
            httpx2.AsyncClient(trust_env=False) as http,
        ):
            assert (await http.get(url)).status_code == status
