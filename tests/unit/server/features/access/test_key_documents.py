"""Tests for fetching the keys of a trust rule."""

import asyncio
import contextlib
import json
import ssl
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from jwt.algorithms import ECAlgorithm
from jwt.utils import to_base64url_uint
from msgspec.structs import replace

from tests.support.workload_logins import KEY, RULE, jwks
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._server.features.access import issuer_keys
from waypost._server.features.access.issuer_keys import _tls_context, proxy_for

pytestmark = pytest.mark.slow


class Site:
    """An HTTP server with a document or a redirect for each path."""

    def __init__(self) -> None:
        self.url = ""
        self.documents = {"/keys": jwks(KEY)}
        self.redirects: dict[str, str] = {}
        self.requests: list[str] = []

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            self.requests.append(head := (await reader.readuntil(b"\r\n\r\n")).decode())
            path = head.split()[1]
            status = "200 OK" if path in self.documents else "502 Bad Gateway"
            if path in self.redirects:
                status = f"301 Moved\r\nLocation: {self.redirects[path]}"
            writer.write(f"HTTP/1.0 {status}\r\n\r\n{self.documents.get(path, '')}".encode())


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    site = Site()
    async with await asyncio.start_server(site.respond, "127.0.0.1") as server:
        site.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield site


async def failure_of(**changes: Any) -> str:
    issuer = issuer_keys.Issuer(replace(RULE, **changes), lambda: 0)
    await asyncio.wait([issuer.fetch()])
    assert issuer.has_keys != bool(issuer.failure)
    return issuer.failure


def use_proxy(monkeypatch: pytest.MonkeyPatch, proxy: str, exempt: str = "") -> None:
    for name, value in ("https", proxy), ("http", proxy), ("no", exempt):
        monkeypatch.delenv(f"{name}_proxy", raising=False)
        monkeypatch.setenv(f"{name.upper()}_PROXY", value)


async def test_redirect_is_followed_only_within_its_origin(site: Site, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("private")
    elsewhere = site.url.replace("127.0.0.1", "localhost") + "/keys"
    site.redirects = {"/near": "/keys", "/far": elsewhere, "/loop": "/loop"}
    rule = {"token_file": str(tmp_path / "token")}

    assert not await failure_of(jwks_url=f"{site.url}/near", **rule)
    assert "Bearer private" in site.requests[-1]
    assert "another origin" in await failure_of(jwks_url=f"{site.url}/far", **rule)
    assert site.requests[-1].startswith("GET /far")
    assert "too often" in await failure_of(jwks_url=f"{site.url}/loop")


@pytest.mark.slow
def test_ca_needs_no_modern_extensions() -> None:
    assert not _tls_context(RULE).verify_flags & ssl.VERIFY_X509_STRICT


async def test_wrong_issuer_is_quoted(site: Site) -> None:
    discovery = {"issuer": f"{site.url}/", "jwks_uri": f"{site.url}/keys"}
    site.documents["/.well-known/openid-configuration"] = json.dumps(discovery)

    assert f"'{site.url}/', not '{site.url}'" in await failure_of(issuer=site.url)
    assert not await failure_of(issuer=f"{site.url}/")


async def test_keys_are_requested_through_the_proxy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_proxy(monkeypatch, site.url)
    assert "through $HTTPS_PROXY: 502" in await failure_of(issuer="https://issuer.invalid")
    assert site.requests[0].startswith("CONNECT issuer.invalid:443")

    use_proxy(monkeypatch, "http://user:private")
    assert "private" not in await failure_of(issuer="https://issuer.invalid")


@pytest.mark.parametrize(
    ("url", "is_proxied"),
    [
        ("https://issuer.invalid", True),
        ("http://127.0.0.1", False),
        ("https://kubernetes.default.svc", False),
        ("https://corp.invalid", False),
        ("https://notcorp.invalid", True),
        ("https://corp.invalid:8443", True),
        ("https://10.1.2.3:6443", False),
        ("https://11.1.2.3", True),
    ],
)
def test_exempt_hosts_use_no_proxy(
    url: str, is_proxied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_proxy(monkeypatch, "proxy.invalid:3128", ".svc, corp.invalid:443,10.0.0.0/8")
    assert proxy_for(httpx2.URL(url)) == ("http://proxy.invalid:3128" if is_proxied else None)


async def test_stuck_issuers_do_not_delay_another(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()

    def read_key_set(rule: TrustRule) -> Any:
        if rule.name == "stuck":
            release.wait()
        return json.loads(jwks(KEY))["keys"]

    monkeypatch.setattr(issuer_keys, "read_key_set", read_key_set)
    stuck = [issuer_keys.Issuer(replace(RULE, name="stuck"), lambda: 0).fetch() for _ in range(40)]
    try:
        assert not await failure_of()
    finally:
        release.set()
        await asyncio.wait(stuck)


async def test_costly_keys_are_ignored(site: Site) -> None:
    def rsa(bits: int, exponent: int) -> dict[str, str]:
        n, e = (to_base64url_uint(each).decode() for each in (2**bits - 1, exponent))
        return {"kty": "RSA", "n": n, "e": e}

    public = json.loads(ECAlgorithm.to_jwk(KEY.public_key()))
    for entries, is_usable in (
        ([rsa(8_200, 65_537), rsa(2_048, 2**33 + 1)], False),
        ([None, "kty", rsa(4_096, 65_537)], True),
        ([public | {"d": "not read"}], True),
    ):
        site.documents["/keys"] = json.dumps({"keys": entries})
        assert is_usable != bool(await failure_of(jwks_url=f"{site.url}/keys"))
