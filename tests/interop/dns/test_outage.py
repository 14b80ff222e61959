"""Proxies that use the documented configuration keep serving during a registry outage."""

import contextlib
import re
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.interop.dns.programs import Backends, Proxy, Registry
from tests.interop.dns.sid import current
from tests.interop.over_http import eventually
from tests.interop.program import installed
from tests.support.paths import ROOT
from tests.support.ports import free_ports

PAGE = ROOT / "docs/reference/apis/dns.md"
SERVICE = "orders"
WEIGHTS = (1, 2, 5)
OUTAGE_S = 120.0
"""Four times as long as HAProxy holds what it knows, unless told otherwise."""


def documented(proxy: str) -> str:
    """The configuration that the page gives for it."""
    found = re.search(rf"\*\*{proxy}\*\*.*?```\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert found is not None
    return found[1]


def haproxy_of(directory: Path, dns: str) -> Proxy:
    directory.mkdir()
    (port,) = free_ports(1)
    config = documented("HAProxy").replace("127.0.0.1:8600", dns)
    (directory / "haproxy.cfg").write_text(
        f"""defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
{config}
frontend web
    bind 127.0.0.1:{port}
    default_backend orders
"""
    )
    command = [installed("haproxy", "haproxy"), "-f", str(directory / "haproxy.cfg"), "-db"]
    return Proxy(directory, command, port)


def nginx_of(directory: Path, dns: str) -> Proxy:
    directory.mkdir()
    (port,) = free_ports(1)
    config = documented("nginx").replace("127.0.0.1:8600", dns).replace("8080", str(port))
    folders = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (directory / "nginx.conf").write_text(
        f"""daemon off; master_process off; pid {directory}/pid; error_log stderr;
events {{}}
http {{
access_log off; {" ".join(f"{each}_temp_path {directory};" for each in folders)}
{config}
}}
"""
    )
    command = [
        *current("nginx", "usr/sbin/nginx"),
        "-p",
        str(directory),
        "-c",
        str(directory / "nginx.conf"),
    ]
    return Proxy(directory, command, port)


def shares_in(calls: Counter[tuple[str, int]], of: int) -> Counter[tuple[str, int]]:
    """The shares of the calls that each backend got, in whole parts ``of`` so many."""
    return Counter({place: round(of * count / calls.total()) for place, count in calls.items()})


# It takes two minutes, and that is what is tested.
@pytest.mark.timeout(400)
def test_haproxy_and_nginx_serve_through_two_minutes_without_a_registry(tmp_path: Path) -> None:
    shares = Counter(
        {("127.0.0.1", port): weight for port, weight in zip(free_ports(3), WEIGHTS, strict=True)}
    )

    def sees(proxy: Proxy, these: Counter[tuple[str, int]]) -> bool:
        return shares_in(proxy.calls(80), these.total()) == these

    with contextlib.ExitStack() as proxies, Backends(*shares):
        with Registry() as registry:
            for number, ((host, port), weight) in enumerate(shares.items()):
                registry.register(f"o-{number}", host, port, SERVICE, weight=weight)
            haproxy = proxies.enter_context(haproxy_of(tmp_path / "haproxy", registry.dns))
            nginx = proxies.enter_context(nginx_of(tmp_path / "nginx", registry.dns))
            for proxy in (haproxy, nginx):
                eventually(lambda proxy=proxy: sees(proxy, shares), proxy.log)

        began = time.monotonic()
        while time.monotonic() < began + OUTAGE_S:
            for proxy in (haproxy, nginx):
                assert sees(proxy, shares), proxy.log()
            time.sleep(0.5)

        with Registry(dns_port=int(registry.port)) as registry:
            (place, *_) = shares
            registry.register("o-0", *place, SERVICE)
            for proxy in (haproxy, nginx):
                eventually(lambda proxy=proxy: sees(proxy, Counter([place])), proxy.log)
