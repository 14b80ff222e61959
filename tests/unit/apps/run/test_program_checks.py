"""The headers and redirects of the option ``check``, with and without an inbound proxy."""

import asyncio
from typing import Any

import pytest

from tests.support.check_targets import Target, ok, target
from waypost._apps.file.options import instance_options
from waypost._apps.run.local_checks import LocalChecks
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.provider.check import Check, complete_checks
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance

HOST = ("Host", "shop.invalid")
HTTPS = ("X-Forwarded-Proto", "https")


def checks_with(*headers: tuple[str, str]) -> Any:
    return instance_options({"check": ("http=/up",), "check_header": headers})["checks"]


def instance_at(server: Target) -> Instance:
    return Instance("web", "a", "127.0.0.1", server.port)


async def probe(checks: list[Check], status: str) -> tuple[ProbeResult, list[bytes]]:
    """Probe a server that responds to ``/up`` with ``status``, and to other paths with 200."""
    requests = list[bytes]()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        head = status.format(port=server.port) if b" /up " in requests[-1] else "200 OK"
        writer.write(f"HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n".encode())
        await writer.drain()

    async with target(respond) as server:
        (definition,) = complete_checks(checks, instance_at(server))
        return await Probes(Dialer()).probe(definition), requests


def test_only_http_checks_get_the_headers_that_have_a_value() -> None:
    options = {"check": ("http", "tcp"), "check_header": (HOST, ("X-Key", ""))}

    http, tcp = instance_options(options)["checks"]

    assert (http.headers, tcp.headers) == (dict([HOST]), {})


@pytest.mark.parametrize("origin", ["", "http://shop.invalid", "http://127.0.0.1:{port}"])
async def test_redirect_within_the_origin_is_followed(origin: str) -> None:
    checks = checks_with(HOST, ("X-Key", "a"))

    result, requests = await probe(checks, f"302 Found\r\nLocation: {origin}/well")

    assert result.status == "passing"
    assert b"\r\nx-key: a\r\n" in requests[1]


@pytest.mark.parametrize(
    ("origin", "headers", "remedy"),
    [
        ("https://shop.invalid", [HOST], "X-Forwarded-Proto=https"),
        ("https://127.0.0.1:{port}", [HOST], "X-Forwarded-Proto=https"),
        ("https://www.shop.invalid", [HOST, HTTPS], "Host=NAME"),
        ("http://127.0.0.2:{port}", [HOST], "Host=NAME"),
        ("http://127.0.0.1:9", [HOST], "Host=NAME"),
    ],
)
async def test_redirect_to_another_origin_fails_with_a_remedy(
    origin: str, headers: list[tuple[str, str]], remedy: str
) -> None:
    result, _ = await probe(checks_with(*headers), f"301 Moved\r\nLocation: {origin}/well")

    assert (result.status, result.http_status) == ("critical", 301)
    assert "sent the host shop.invalid," in result.output
    assert f"check_header to {remedy}" in result.output


async def test_headers_that_are_right_are_not_advised_again() -> None:
    redirect = "301 Moved\r\nLocation: https://shop.invalid/up/"

    result, _ = await probe(checks_with(HOST, HTTPS), redirect)

    assert "or scheme. Check a path that does not redirect." in result.output


async def test_check_in_code_follows_a_redirect_to_another_origin() -> None:
    async with target(ok()) as other:
        redirect = f"302 Found\r\nLocation: http://127.0.0.1:{other.port}/"
        result, _ = await probe([Check(http="/up")], redirect)

    assert result.status == "passing"


@pytest.mark.parametrize("code", [400, 403, 421, 500])
async def test_refusal_names_the_host_but_no_other_header(code: int) -> None:
    result, _ = await probe(checks_with(HOST, ("X-Key", "secret")), f"{code} No")

    assert ("sent the host shop.invalid." in result.output) == (code != 500)
    assert "secret" not in result.output


async def test_nodes_get_the_remedy_but_no_secret_through_the_proxy() -> None:
    async with target(ok(b"secret", "301 Moved\r\nLocation: https://secret.invalid/")) as server:
        local = LocalChecks(
            checks_with(HOST, ("X-Key", "secret")), instance_at(server), lambda: False
        )
        (run_probe,) = local.probes.values()
        response = (await run_probe()).decode()

    assert "responded with 301. The check sent the host shop.invalid," in response
    assert "secret" not in response + repr(local.for_nodes)


@pytest.mark.parametrize("is_stopping", [False, True])
async def test_local_failure_is_logged_unless_the_program_stops(
    is_stopping: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    async with target(ok(status="503 Stopping")) as server:
        local = LocalChecks(checks_with(), instance_at(server), lambda: is_stopping)
        (run_probe,) = local.probes.values()
        await run_probe()

    assert ("is critical" in capfd.readouterr().err) != is_stopping
