"""A record's cause decides its Eureka status, and the wording of its reason does not."""

import pytest

from tests.support.nodes import LocalServer
from waypost._base.protocol.native.commands import (
    OperatorValues,
    Override,
)
from waypost._compat.eureka.statuses import override_of, status_of
from waypost.model import Instance

WEB = Instance("web", "w", "web.invalid", 80)


@pytest.mark.parametrize(
    "why",
    [
        "drained by an operator: Eureka status DOWN",
        "its Nacos client registered it as not enabled",
        "registered as OUT_OF_SERVICE",
        "status UNKNOWN",
        "override: UP",
    ],
)
async def test_providers_reason_changes_nothing(server: LocalServer, why: str) -> None:
    def shown() -> tuple[str, str]:
        (record,) = server.node.catalog.records("web")
        return status_of(record, is_resolvable=True), override_of(record)

    await server.registry.register(WEB, ttl_ms=0)
    await server.registry.write([Override("web", "w", OperatorValues(enabled=True))])

    await server.registry.set_health("web", "w", "critical", why)
    assert shown() == ("DOWN", "UNKNOWN")
    await server.registry.set_health("web", "w", "draining", why)
    assert shown() == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")
    await server.registry.set_health("web", "w", "passing")
    assert shown() == ("UP", "UNKNOWN")
