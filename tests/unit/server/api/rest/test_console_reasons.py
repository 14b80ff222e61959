"""The console translates the registry's reasons by their English text, which must stay in step."""

from importlib import resources

from waypost._base.protocol.json_views import SILENCE_TEXTS
from waypost._base.protocol.overrides import WHY_OPERATOR
from waypost._base.protocol.problems import KINDS
from waypost._client.provider.registration import WHY_DRAINING
from waypost._server.catalog.configuration.applications import WHY_DEPARTED
from waypost._server.catalog.eviction import TABLE
from waypost._server.catalog.instances.sessions import WHY_LEASE_EXPIRED


def test_fixed_reasons_have_a_translation() -> None:
    file = resources.files("waypost._server.api.rest").joinpath("console/reasons.js")
    script = file.read_text(encoding="utf-8")
    evictions = [row.condition for row in TABLE if row.evicts]
    reasons = WHY_OPERATOR, WHY_DRAINING, WHY_DEPARTED, WHY_LEASE_EXPIRED, *SILENCE_TEXTS.values()

    assert [each for each in (*reasons, *evictions) if f'["{each}", "' not in script] == []
    assert [kind for kind in KINDS if f'  {kind}: "' not in script] == []
