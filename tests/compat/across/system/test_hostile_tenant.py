"""One tenant sends hostile requests through every API, and another tenant stays unharmed.

Both tenants use the node directly, or share an agent or a pooling proxy. The operations are read
from the server's own tables, so a new operation fails the test until ``hostile_requests.py`` has a
request for it. Only a REST read without query parameters gets its request automatically.
"""

from pathlib import Path
from typing import get_args

import pytest

from tests.compat.across.system import hostile_requests as hostile
from tests.compat.across.system.hostile_tenant import (
    http_operations,
    new_entrance,
    run_attacks,
    secured_server,
)
from tests.support.frame_kinds import REQUEST_KINDS
from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.system.security.two_tenants import (
    SUBJECTS,
)
from waypost._base.protocol.native.commands import ClientCommand
from waypost._compat.nacos import payloads
from waypost._compat.xds import server as xds
from waypost._compat.xds.report_streams import REPORT_METHODS
from waypost._server.api.dns.names import Meaning

pytestmark = [
    pytest.mark.outside_gate("Each case keeps a core busy for a minute or more."),
    pytest.mark.needs("agent", "consul", "eureka", "nacos", "xds"),
]


async def test_every_operation_has_a_hostile_request(tmp_path: Path) -> None:
    async with secured_server(tmp_path) as server:
        assert set(hostile.HTTP) == set(http_operations(server))
    assert set(hostile.NATIVE) == set(REQUEST_KINDS)
    assert set(hostile.COMMANDS) == set(get_args(ClientCommand))
    assert set(hostile.NACOS_GRPC) == set(payloads._TYPES)
    assert set(hostile.XDS) == set(xds.METHODS)
    assert set(hostile.XDS_REPORTS) == {f"/{service}/{name}" for service, name in REPORT_METHODS}
    assert set(hostile.DNS) == set(get_args(Meaning))


@pytest.mark.timeout(600)  # Each run needs 8 s of CPU time, and makes thousands of round trips.
@pytest.mark.parametrize(
    ("kind", "subjects"),
    [("node", 0), ("node", SUBJECTS), ("agent", SUBJECTS), ("proxy", SUBJECTS)],
)
async def test_hostile_tenant_does_not_harm_another(
    kind: str, subjects: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The attacker is a static identity, or changes its subject for each operation."""
    async with new_entrance(kind, tmp_path) as entrance:
        stalls = await run_attacks(entrance, subjects, tmp_path, count_steps)

    assert not {name: steps for name, steps in stalls.items() if steps > STALL_STEPS_MAX}
    assert not [record.message for record in caplog.records if record.levelname == "ERROR"]
