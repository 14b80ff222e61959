"""Test that no name above an existing one gets NXDOMAIN (RFC 8020)."""

from types import SimpleNamespace

import pytest

from tests.support.dns_client import running_dns
from tests.support.dns_fakes import code
from tests.unit.server.api.tokens import enforce
from waypost._base.protocol.access.credentials import DNS
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._server.api.dns import catalog_view

SERVICES = [
    f"{name}{namespace}{site}"
    for name in (
        "com.acme.pay.service",
        "v1.2.com.acme.pay.service",
        "_com.acme.pay._tcp",
        "_com.acme.pay._udp.service",
        "_com.acme.pay._blue",
        "_com.acme.pay._blue.service",
    )
    for namespace in ("", ".team.ns")
    for site in ("", ".dc1", ".dc1.dc")
]
OTHERS = [
    "com.acme.pay",
    "com.acme.pay.service.team.ns.service",
    "web-1.ec2.internal.node",
    "web-1.ec2.internal.node.dc1",
    "7f000001.addr.dc1",
]


@pytest.mark.open_registry("A secured node hides namespaces from DNS.")
async def test_every_name_above_an_existing_one_exists() -> None:
    async with running_dns() as dns:
        for name in ("acme.pay.service", "pay", "internal.node"):  # This fills the cache.
            assert code(await dns.query(f"{name}.waypost")) == "NXDOMAIN"
        for service in ("com.acme.pay", "team/com.acme.pay"):
            await dns.register(
                service, "a", "127.0.0.7", tags=("v1.2", "blue"), node="Web-1.EC2.internal"
            )

        for name in SERVICES + OTHERS:
            labels = f"{name}.waypost".split(".")
            assert (await dns.query(".".join(labels))).rr, name
            for at in range(1, len(labels)):
                above = ".".join(labels[at:])
                assert code(await dns.query(above)) == "NOERROR", above

        for name in ("me.pay", "acme", "3.com.acme.pay.service", "_pay._tcp", "ec2.node"):
            assert code(await dns.query(f"{name}.waypost")) == "NXDOMAIN", name
        await dns.registry.deregister("com.acme.pay", "a")
        assert code(await dns.query("pay.waypost")) == "NXDOMAIN"


async def test_hidden_service_changes_no_answer() -> None:
    async with running_dns() as dns:
        await dns.register("eu.shop", "a", "127.0.0.7")
        await enforce(dns.server, {})
        grants = Grants(resolve=("pay", "eu.shop"))
        await dns.features.identities.handle(
            AccessRequest("allow", DNS, grants, replaces=True, anyway=True)
        )
        expected = {
            "pay.service": "NXDOMAIN",
            "shop.service": "NOERROR",
            "mail.service": "REFUSED",
            "_tcp.service": "NOERROR",
            "secret.node": "NXDOMAIN",
        }

        for service in ("other", "eu.pay", "eu.mail", "shop"):
            await dns.register(service, "a", "127.0.0.8", node="a.secret")
            replies = {name: await dns.query(f"{name}.waypost") for name in expected}
            assert {name: code(reply) for name, reply in replies.items()} == expected
            assert not any(reply.rr for reply in replies.values())


def test_large_index_lags_briefly_and_then_reports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(catalog_view, "time", clock)
    names = [f"s{number}" for number in range(1_000)]
    index = catalog_view.DottedNames(lambda: names, lambda: len(names))
    assert list(index.below("pay")) == []

    names.append("eu.pay")
    assert (list(index.below("pay")), index.catch_up()) == ([], False)

    clock.monotonic = lambda: 1.0
    assert (index.catch_up(), index.catch_up()) == (True, False)
    assert list(index.below("pay")) == ["eu.pay"]
