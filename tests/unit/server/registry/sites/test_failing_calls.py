"""The services of a linked site are known when consumers report failing calls to them."""

import pytest

from tests.support.sites import SiteNetwork
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.traffic import CallCounts, TrafficReport
from waypost.model import validate_service

pytestmark = pytest.mark.slow


async def test_only_existing_remote_services_are_failing(network: SiteNetwork) -> None:
    b = await network.site("b")
    await b.register("orders", "1", host="127.0.0.1")
    a = await network.site("a", b=(await network.relay(b)).address)
    await a.registry.unfiltered.at_site("b").barrier()
    plain, remote, typo = map(validate_service, ("orders", "orders.b", "typo.b"))
    calls = dict.fromkeys((plain, remote, typo), CallCounts(0, 9))

    a.features.traffic.report("shop", TrafficReport("shop", 1, {}, calls))

    health = a.features.traffic.call_health
    await wait_until(lambda: health.failing, "the calls are judged")
    assert set(health.failing) == {plain, remote}
