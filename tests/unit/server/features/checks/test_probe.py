"""Tests for a single probe against healthy and misbehaving targets."""

import asyncio
import ssl
from base64 import b64encode
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.check_targets import (
    Target,
    floods,
    hangs,
    ok,
    responds_with,
    target,
)
from tests.support.ports import free_port
from tests.support.tcp import Handler, reset_on_close
from waypost._base.net.host_names import HostNames
from waypost._base.protocol.check_validation import validate_check
from waypost._base.protocol.health_checks import DIALLED_KINDS, OUTPUT_BYTES_MAX, Check
from waypost._client.probes import grpc_probe, http_probe
from waypost._client.probes.probe import Probes, TlsContexts
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost._server.transport.dialer import Dialer


async def run_probe(handler: Handler, *, timeout_ms: int = 60_000, **fields: Any) -> ProbeResult:
    async with target(handler) as server:
        check = Check(
            "c",
            kind=fields.pop("kind", "http"),
            target=fields.pop("target", "http://127.0.0.1:{}/health").format(server.port),
            timeout_ms=timeout_ms,
            **fields,
        )
        return await Probes(Dialer()).probe(check)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("200 OK", "passing"),
        ("204 No Content", "passing"),
        ("299 Fine", "passing"),
        ("301 Moved Permanently", "critical"),
        ("302 Found\r\nLocation: ftp://127.0.0.1/", "critical"),
        ("404 Not Found", "critical"),
        ("429 Too Many Requests", "warning"),
        ("500 Internal Server Error", "critical"),
        ("503", "critical"),
    ],
)
async def test_http_status_sets_the_check_status(status: str, expected: str) -> None:
    result = await run_probe(ok(b"words", status))

    assert result.status == expected
    assert f": {status[:3]}" in result.output


async def test_only_a_probe_without_a_connection_is_silent() -> None:
    async def resets(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        reset_on_close(writer.get_extra_info("socket"))
        writer.transport.abort()

    refused = await run_probe(ok(b""), target=f"http://127.0.0.1:{free_port()}/")
    reset = await run_probe(resets)

    assert (refused.is_unreachable, refused.is_silent) == (True, True)
    assert (reset.status, reset.is_silent) == ("critical", False)


def stalls(status: str) -> Handler:
    return responds_with(f"HTTP/1.1 {status}\r\nContent-Length: 9\r\n\r\n".encode(), keep_open=True)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("handler", "scheme", "output"),
    [
        (hangs, "http", "timed out after 90 s while waiting for a response."),
        (hangs, "https", "timed out after 90 s while negotiating TLS."),
        (stalls("200 OK"), "http", "timed out after 90 s while reading the response."),
        (stalls("503 Down"), "http", "503 Down"),
        (responds_with(b"HTTP/1.1 200 OK\r\n"), "http", "closed before the end of the headers."),
        (
            ok(status="302 Found\r\nLocation: http://127.0.0.1:9/"),
            "http",
            "(redirected to 127.0.0.1:9): connection refused while connecting.",
        ),
    ],
)
async def test_output_names_the_step_that_failed(
    handler: Handler, scheme: str, output: str
) -> None:
    result = await run_probe(handler, timeout_ms=90_000, target=scheme + "://127.0.0.1:{}/")

    assert output in result.output
    assert (result.is_slow, result.is_silent) == ("timed out" in output, False)


@pytest.mark.virtual_time
async def test_loading_certificates_is_no_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TlsContexts, "of", lambda *_: asyncio.sleep(2))

    result = await run_probe(ok(), timeout_ms=1_000, target="https://127.0.0.1:{}/")

    assert result.status == "passing"


@pytest.mark.parametrize("kind", ["http", "grpc"])
async def test_probes_that_begin_together_load_the_certificates_once(
    kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = Mock(side_effect=lambda **_: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    monkeypatch.setattr(ssl, "create_default_context", load)
    contexts = TlsContexts()
    checks = [Check("c", kind=kind, tls_skip_verify=skips) for skips in (True, False) * 20]

    found = await asyncio.gather(*map(contexts.of, checks))

    assert load.call_count == 1
    assert [each.verify_mode for each in found] == [ssl.CERT_NONE, ssl.CERT_REQUIRED] * 20
    assert [each.check_hostname for each in found] == [False, True] * 20


def redirects(server: Target, **responses: str) -> Handler:
    """Return a handler that responds to each path with a status and an optional location."""

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server.requests.append(await reader.readuntil(b"\r\n\r\n"))
        path = server.requests[-1].split()[1].decode()
        code, _, target_url = responses[path.strip("/")].partition(" ")
        location = f"Location: {target_url.format(server.port)}\r\n" if target_url else ""
        writer.write(f"HTTP/1.1 {code} X\r\n{location}Content-Length: 0\r\n\r\n".encode())
        await writer.drain()

    return handler


async def probe_redirects(
    responses: dict[str, str], dialer: Dialer | None = None, **fields: Any
) -> tuple[ProbeResult, list[bytes]]:
    async with target(hangs) as server:
        server.handler = redirects(server, **responses)
        url = f"http://127.0.0.1:{server.port}/health"
        check = Check("c", kind="http", target=url, timeout_ms=60_000, **fields)
        return await Probes(dialer or Dialer()).probe(check), server.requests


@pytest.mark.parametrize("target_url", ["/well/", "well/", "http://127.0.0.1:{}/well/#part"])
async def test_redirect_is_followed_unless_disabled(target_url: str) -> None:
    responses = {"health": f"301 {target_url}", "well": "200"}

    result, requests = await probe_redirects(responses)
    assert (result.status, len(requests)) == ("passing", 2)
    assert "/well/: 200" in result.output

    result, requests = await probe_redirects(responses, follow_redirects=False)
    assert (result.status, len(requests)) == ("critical", 1)
    assert "301 X Location: " in result.output


async def test_redirect_to_a_forbidden_address_is_not_followed() -> None:
    for target_url in ("http://169.254.169.254/latest/", "//127.0.0.2:{}/well"):
        dialer = Dialer(AllowedAddresses(["127.0.0.1"]))
        result, requests = await probe_redirects(
            {"health": f"307 {target_url}", "well": "200"}, dialer=dialer
        )
        assert (result.status, len(requests)) == ("critical", 1)
        assert "this node may not connect" in result.output


async def test_redirect_loop_ends_after_ten_redirects() -> None:
    result, requests = await probe_redirects({"health": "302 /health"})

    assert (result.status, len(requests)) == ("critical", 11)
    assert "redirected more than 10 times" in result.output


@pytest.mark.parametrize(
    ("code", "method", "then"),
    [(302, "POST", "GET"), (303, "PUT", "GET"), (307, "POST", "POST"), (301, "HEAD", "HEAD")],
)
async def test_method_after_a_redirect_follows_rfc_9110(code: int, method: str, then: str) -> None:
    _, requests = await probe_redirects({"health": f"{code} /well", "well": "200"}, method=method)

    assert [each.split()[0].decode() for each in requests] == [method, then]


async def test_redirect_to_another_host_drops_credentials() -> None:
    headers = {"Authorization": "Bearer t", "Host": "shop.example", "X-Api-Key": "k-1"}
    fields = {"headers": headers | {"Accept": "text/plain"}, "method": "POST", "body": "k-2"}
    for target_url, has_them in (("/well", True), ("http://localhost:{}/well", False)):
        _, requests = await probe_redirects(
            {"health": f"307 {target_url}", "well": "200"}, **fields
        )
        assert b"accept: text/plain" in requests[1]
        for secret in (b"Bearer t", b"shop.example", b"k-1", b"content-length: 3"):
            assert (secret in requests[1]) is has_them


async def test_redirect_to_another_port_drops_credentials() -> None:
    async with target(hangs) as other:
        other.handler = redirects(other, well="200")
        responses = {"health": f"302 http://127.0.0.1:{other.port}/well"}
        result, _ = await probe_redirects(responses, headers={"Authorization": "Bearer t"})

    assert result.status == "passing"
    assert b"Bearer t" not in other.requests[0]


@pytest.mark.parametrize("target_url", ["http://[/", "http://127.0.0.1:x/"])
async def test_malformed_redirect_is_not_followed(target_url: str) -> None:
    result, requests = await probe_redirects({"health": f"302 {target_url}"})

    assert (result.status, len(requests)) == ("critical", 1)
    assert "302 X Location: " in result.output


@pytest.mark.parametrize("registered_from", [ANYWHERE, "127.0.0.9"], ids=["admin", "local client"])
async def test_redirect_does_not_inherit_the_rights_of_the_registrant(registered_from: str) -> None:
    dialer = Dialer(AllowedAddresses(own_host="127.0.0.9"))

    for host, status in (("127.0.0.1", "passing"), ("127.0.0.2", "critical")):
        responses = {"health": f"302 http://{host}:{{}}/well", "well": "200"}
        result, _ = await probe_redirects(responses, dialer, registered_from=registered_from)
        assert result.status == status
    assert "may not connect to 127.0.0.2 for a redirect from 127.0.0.1" in result.output


class ScriptedNames(HostNames):
    """Resolves ``shop.invalid`` to the next of the given addresses."""

    def __init__(self, *addresses: str) -> None:
        super().__init__()
        self._next = iter(addresses)

    async def resolve(self, host: str) -> list[str]:
        return [next(self._next)] if host == "shop.invalid" else await super().resolve(host)


class SlowNames(HostNames):
    """Takes longer than any timeout to resolve a name that was not loaded in advance."""

    def __init__(self) -> None:
        super().__init__()
        self._loaded: set[str] = set()

    async def load(self, host: str) -> bool:
        self._loaded.add(host)
        return True

    async def resolve(self, host: str) -> list[str]:
        if host not in self._loaded:
            await asyncio.Event().wait()
        return ["127.0.0.1"]


async def test_lookup_after_a_redirect_does_not_count_toward_the_timeout() -> None:
    dialer = Dialer()
    dialer._names = SlowNames()

    result, _ = await probe_redirects(
        {"health": "302 //shop.invalid:{}/well", "well": "200"}, dialer
    )

    assert result.status == "passing"


async def test_name_is_resolved_once_per_probe() -> None:
    dialer = Dialer()
    dialer._names = ScriptedNames("127.0.0.1", "127.0.0.2")
    async with target(hangs) as server:
        server.handler = redirects(server, health="302 /well", well="200")
        check = Check("c", kind="http", target=f"http://shop.invalid:{server.port}/health")

        assert (await Probes(dialer).probe(check)).status == "passing"


@pytest.mark.parametrize("kind", DIALLED_KINDS)
async def test_admin_check_does_not_follow_a_name_to_loopback(kind: Any) -> None:
    dialer = Dialer(AllowedAddresses(own_host="127.0.0.9"))
    dialer._names = ScriptedNames("127.0.0.1")
    for host, is_forbidden in (("shop.invalid", True), ("localhost", False), ("127.0.0.1", False)):
        address = f"http://{host}:1/" if kind == "http" else f"{host}:1"
        check = Check("c", kind=kind, target=address, registered_from=ANYWHERE)

        assert (await Probes(dialer).probe(check)).is_forbidden is is_forbidden


async def test_body_is_truncated_to_4_kib() -> None:
    result = await run_probe(ok(b"x" * 100_000))

    assert result.status == "passing"
    assert result.output.endswith("Output: " + "x" * OUTPUT_BYTES_MAX)


async def test_chunked_body_is_decoded() -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    result = await run_probe(
        responds_with(head + b"3\r\nabc\r\n4;x=y\r\ndefg\r\n0\r\n\r\n", keep_open=True)
    )

    assert result.output.endswith("200 OK Output: abcdefg")


async def test_body_without_a_length_ends_at_close() -> None:
    result = await run_probe(responds_with(b"HTTP/1.0 200 OK\n\nfine"))

    assert (result.status, result.output[-12:]) == ("passing", "Output: fine")


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 500 Oh\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnot chunked",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nTrailer: " + b"x" * 30_000,
    ],
    ids=["no reason", "no body", "two lengths", "upgrade", "two responses", "bad chunk", "trailer"],
)
def test_unusual_response_passes_without_waiting_for_close(response: bytes) -> None:
    for size in (1, len(response)):
        reader = http_probe.HttpResponseReader(Check("c", kind="http"))
        results = (reader.feed(response[at : at + size]) for at in range(0, len(response), size))
        assert next(filter(None, results)).status == "passing"


def test_response_to_head_request_has_no_body() -> None:
    reader = http_probe.HttpResponseReader(Check("c", kind="http", method="HEAD"))
    result = reader.feed(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")
    assert result is not None
    assert result.status == "passing"


async def test_informational_responses_are_skipped() -> None:
    result = await run_probe(
        responds_with(b"HTTP/1.1 103 Early Hints\r\nA: b\r\n\r\nHTTP/1.1 500 Oh\r\n\r\n")
    )

    assert (result.status, "500 Oh" in result.output) == ("critical", True)


@pytest.mark.parametrize(
    ("handler", "why"),
    [
        (hangs, "timed out after 0.2 s"),
        (
            responds_with(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc", keep_open=True),
            "timed out",
        ),
        (responds_with(b""), "without a response"),
        (responds_with(b"SSH-2.0-OpenSSH_9.2\r\n"), "not HTTP/1"),
        (responds_with(b"HTTP/2 200\r\n\r\n"), "not HTTP/1"),
        (floods(b"HTTP/1.1 200 OK\r\n", b"X-Flood: yes\r\n" * 100), "longer than 16 KiB"),
        (floods(b"", b"HTTP/1.1 100 Continue\r\n\r\n" * 100), "informational"),
        (floods(b"", b"\0" * 1_000), "not HTTP/1"),
    ],
)
async def test_misbehaving_target_is_critical(handler: Handler, why: str) -> None:
    result = await run_probe(handler, timeout_ms=200 if "timed out" in why else 60_000)

    assert result.status == "critical"
    assert why in result.output
    assert len(result.output) < 5_000
    assert result.is_slow == ("timed out" in why)


async def test_endless_body_passes_without_waiting_for_the_timeout() -> None:
    result = await run_probe(
        floods(b"HTTP/1.1 200 OK\r\n\r\n", b"flood" * 10_000), timeout_ms=3_600_000
    )

    assert result.status == "passing"
    assert len(result.output) < 5_000


def test_request_matches_the_check_definition() -> None:
    check = Check(
        "c",
        kind="http",
        target="http://example.com:8080/a%20b?c=d",
        method="POST",
        headers={"Host": "shop.example", "X-Token": "t"},
        body="é",
    )

    sent = http_probe.request_of(check)

    head, _, body = sent.partition(b"\r\n\r\n")
    assert head.splitlines()[0] == b"POST /a%20b?c=d HTTP/1.1"
    assert sorted(head.splitlines()[1:]) == [
        b"accept: */*",
        b"connection: close",
        b"content-length: 2",
        b"host: shop.example",
        b"user-agent: Waypost health check",
        b"waypost-probe: 1",
        b"x-token: t",
    ]
    assert body == "é".encode()


def test_url_password_is_sent_as_basic_auth_and_masked() -> None:
    check = Check("c", kind="http", target="http://actuator:s%40fe@10.0.0.1:8080/health")

    sent = http_probe.request_of(check).splitlines()
    output = http_probe.HttpResponseReader(check).end().output

    assert b"GET /health HTTP/1.1" in sent
    assert b"host: 10.0.0.1:8080" in sent
    assert b"authorization: Basic " + b64encode(b"actuator:s@fe") in sent
    assert "http://actuator:***@10.0.0.1:8080/health" in output


@pytest.mark.parametrize(
    ("url", "line", "host"),
    [
        ("HTTP://example.com:/a b?c=d e#f", b"GET /a%20b?c=d%20e HTTP/1.1", b"host: example.com"),
        (
            "http://b\u00fccher.example/\u00e4",
            b"GET /%C3%A4 HTTP/1.1",
            b"host: xn--bcher-kva.example",
        ),
        ("http://:8080/health", b"GET /health HTTP/1.1", b"host: :8080"),
        ("http://me:p@ss@10.0.0.1/", b"GET / HTTP/1.1", b"host: 10.0.0.1"),
    ],
)
def test_url_is_parsed_as_in_go(url: str, line: bytes, host: bytes) -> None:
    check = Check("c", kind="http", target=url)
    validate_check(check)

    sent = http_probe.request_of(check).splitlines()

    assert (sent[0], sent[1]) == (line, host)
    assert "ss@" not in http_probe.HttpResponseReader(check).end().output


async def test_empty_host_means_localhost() -> None:
    assert (await run_probe(ok(), target="http://:{}/")).status == "passing"
    assert (await run_probe(hangs, kind="tcp", target=":{}")).status == "passing"


async def test_tcp_check_passes_on_a_listening_port() -> None:
    result = await run_probe(hangs, kind="tcp", target="127.0.0.1:{}")

    assert (result.status, "Success" in result.output) == ("passing", True)


async def test_tcp_check_of_a_closed_port_is_critical() -> None:
    result = await Probes(Dialer()).probe(Check("c", kind="tcp", target=f"127.0.0.1:{free_port()}"))

    assert (result.status, "connection refused" in result.output) == ("critical", True)


@pytest.mark.parametrize("kind", ["http", "tcp"])
async def test_unresolvable_name_is_critical(kind: Any) -> None:
    for name in ("no-such-host.invalid", "-..-", "a" * 70 + ".invalid"):
        at = f"http://{name}:1/" if kind == "http" else f"{name}:1"
        result = await Probes(Dialer()).probe(Check("c", kind=kind, target=at))
        assert result.status == "critical"


async def test_forbidden_address_is_never_contacted() -> None:
    probes = Probes(Dialer(AllowedAddresses(["10.0.0.0/8"])))
    async with target(ok()) as server:
        for host in ("127.0.0.1", "localhost"):
            url = f"http://{host}:{server.port}/"
            result = await probes.probe(Check("c", kind="http", target=url))

            assert (result.status, "may not connect" in result.output) == ("critical", True)
        assert server.request_count == 0


# gRPC


def frames(*frame_fields: tuple[int, int, int, bytes]) -> bytes:
    return b"".join(
        len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload
        for kind, flags, stream, payload in frame_fields
    )


SETTINGS = (4, 0, 0, b"")
SERVING = (0, 0, 1, b"\0\0\0\0\2\x08\1")
GRPC = Check("c", kind="grpc", target="10.0.0.1:50051/shop")


@pytest.mark.parametrize(
    ("sent", "status", "why"),
    [
        ((SETTINGS, (1, 4, 1, b"\x88"), SERVING), "passing", "SERVING"),
        ((SETTINGS, (0, 8, 1, b"\3\0\0\0\0\2\x08\1\0\0\0")), "passing", "SERVING"),
        ((SETTINGS, (0, 0, 1, b"\0\0\0\0\2\x08\2")), "critical", "NOT_SERVING"),
        ((SETTINGS, (0, 0, 1, b"\0\0\0\0\2\x08\3")), "critical", "SERVICE_UNKNOWN"),
        ((SETTINGS, (0, 0, 1, b"\0\0\0\0\0")), "critical", "UNKNOWN"),
        ((SETTINGS, (1, 5, 1, b"\x88")), "critical", "has no health service"),
        ((SETTINGS, (3, 0, 1, b"\0\0\0\7")), "critical", "RST_STREAM with error 7"),
        ((SETTINGS, (7, 0, 0, b"\0\0\0\0\0\0\0\1")), "critical", "GOAWAY with error 1"),
        ((SETTINGS, (0, 0, 1, b"\1\0\0\0\1x")), "critical", "compressed"),
        (((0, 0, 0, b"HTTP"),), "critical", "not HTTP/2"),
        ((SETTINGS,) * 100, "critical", "too many frames"),
    ],
)
def test_grpc_health_response_sets_the_check_status(
    sent: tuple[tuple[int, int, int, bytes], ...], status: str, why: str
) -> None:
    data = frames(*sent)
    for size in (1, 7, len(data)):
        response = grpc_probe.GrpcResponseReader(GRPC)
        result = None
        for start in range(0, len(data), size):
            result = result or response.feed(data[start : start + size])
        assert result is not None
        assert (result.status, why in result.output) == (status, True)


@pytest.mark.slow
@given(st.binary(max_size=400), st.integers(1, 50))
def test_response_readers_accept_arbitrary_bytes(data: bytes, size: int) -> None:
    for prefix in (b"", b"HTTP/1.1 200 OK\r\n", frames(SETTINGS)):
        for reader in (
            grpc_probe.GrpcResponseReader(GRPC),
            http_probe.HttpResponseReader(Check("c", kind="http")),
        ):
            whole = prefix + data
            result: ProbeResult | None = None
            for start in range(0, len(whole), size):
                result = result or reader.feed(whole[start : start + size])
            assert (result or reader.end()).status in ("passing", "warning", "critical")


@pytest.mark.slow
async def test_grpc_probe_works_with_a_real_server() -> None:
    import grpc as grpcio

    responses = {b"": b"\x08\1", b"\x0a\4shop": b"\x08\2", b"\x0a\x81\1" + b"x" * 129: b"\x08\1"}

    def check(request: bytes, context: Any) -> bytes:
        if request not in responses:
            context.abort(grpcio.StatusCode.NOT_FOUND, "unknown service")
        return responses[request]

    from concurrent.futures import ThreadPoolExecutor

    server = grpcio.server(ThreadPoolExecutor(2))
    method = grpcio.unary_unary_rpc_method_handler(check)
    server.add_generic_rpc_handlers(
        (grpcio.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": method}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        output = {
            name: (
                await Probes(Dialer()).probe(
                    Check("c", kind="grpc", target=f"127.0.0.1:{port}{name}", timeout_ms=60_000)
                )
            )
            for name in ("", "/shop", "/other", "/" + "x" * 129)
        }
    finally:
        server.stop(None).wait()
    assert output[""].status == output["/" + "x" * 129].status == "passing"
    assert "NOT_SERVING" in output["/shop"].output
    assert "does not recognize the service name" in output["/other"].output


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("http://10.0.0.1/up?key=s3cr%2Ft-value&a=1", "http://10.0.0.1/up?***"),
        ("http://me:s3cr%2Ft-value@10.0.0.1/up", "http://me:***@10.0.0.1/up"),
        ("http://s3cr%2Ft-value@10.0.0.1/up", "http://***@10.0.0.1/up"),
    ],
)
def test_output_has_no_secret_of_the_url(url: str, masked: str) -> None:
    reader = http_probe.HttpResponseReader(Check("c", kind="http", target=url))
    body = f"No page {url}, and the key s3cr/t-value is wrong"
    head = f"HTTP/1.1 302 Found\r\nlocation: {url}\r\ncontent-length: {len(body)}\r\n\r\n"

    result = reader.feed((head + body).encode())

    assert result is not None
    assert result.output == (
        f"HTTP GET {masked}: 302 Found Location: {masked} "
        f"Output: No page {masked}, and the key *** is wrong"
    )


async def test_reset_after_a_tcp_probe_is_not_logged_as_unhandled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The test's runner fails if the event loop reports an exception that nobody has retrieved."""
    loop = asyncio.get_running_loop()

    async def connect_and_be_reset(factory: Any, *, sock: Any, **_: Any) -> tuple[Any, Any]:
        sock.close()
        protocol = factory()
        loop.call_soon(protocol.connection_lost, ConnectionResetError())
        return Mock(), protocol

    async def waits(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    monkeypatch.setattr(loop, "create_connection", connect_and_be_reset)

    assert (await run_probe(waits, kind="tcp", target="127.0.0.1:{}")).status == "passing"
