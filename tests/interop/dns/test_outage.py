"""Proxies that use the documented configuration keep serving during a registry outage."""

import contextlib
import re
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.interop.dns.programs import Backends, Proxy, Registry
from tests.interop.dns.sid import current
from tests.support.downloads import installed
from tests.support.paths import ROOT
from tests.support.ports import free_port, free_ports
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It waits for minutes, until DNS records expire.")

PAGE = ROOT / "docs/reference/apis/dns.md"
SERVICE = "orders"
WEIGHTS = (1, 2, 5)
OUTAGE_S = 120.0
"""Four times as long as HAProxy retains an answer by default."""


def documented(proxy: str) -> str:
    """Return the documented configuration of a proxy."""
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
    """Scale the call counts so that they add up to about ``of``, and round them."""
    return Counter({place: round(of * count / calls.total()) for place, count in calls.items()})


@pytest.mark.timeout(400)
def test_proxies_keep_serving_through_a_two_minute_outage(tmp_path: Path) -> None:
    shares = Counter(
        {("127.0.0.1", port): weight for port, weight in zip(free_ports(3), WEIGHTS, strict=True)}
    )

    def has_shares(proxy: Proxy, expected: Counter[tuple[str, int]]) -> bool:
        return shares_in(proxy.calls(80), expected.total()) == expected

    with contextlib.ExitStack() as proxies, Backends(*shares):
        with Registry(dns_port=free_port()) as registry:
            for number, ((host, port), weight) in enumerate(shares.items()):
                registry.register(f"o-{number}", host, port, SERVICE, weight=weight)
            haproxy = proxies.enter_context(haproxy_of(tmp_path / "haproxy", registry.dns))
            nginx = proxies.enter_context(nginx_of(tmp_path / "nginx", registry.dns))
            for proxy in (haproxy, nginx):
                poll_until(lambda proxy=proxy: has_shares(proxy, shares), proxy.log)

        began = time.monotonic()
        while time.monotonic() < began + OUTAGE_S:
            for proxy in (haproxy, nginx):
                assert has_shares(proxy, shares), proxy.log()
            time.sleep(0.5)  # This paces the load.

        with Registry(dns_port=int(registry.port)) as registry:
            (place, *_) = shares
            registry.register("o-0", *place, SERVICE)
            for proxy in (haproxy, nginx):
                poll_until(lambda proxy=proxy: has_shares(proxy, Counter([place])), proxy.log)
