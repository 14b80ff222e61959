"""A cluster at an older version applies commands exactly as the builds of that version do."""

import pytest

from tests.unit.server.catalog.feed import Feed, instance
from waypost._protocol.commands import Attach, Register, Suspect
from waypost._protocol.versions import V1, V2
from waypost._server.catalog.leases import WHY_PAUSED
from waypost._server.catalog.state import Catalog


@pytest.mark.parametrize("version", [V1, V2])
def test_reason_that_reads_like_an_eviction_pause_survives_a_reconnect(version: int) -> None:
    feed = Feed(Catalog(version=version))
    feed.apply(Attach("s", "a", 1_000, 500), Register(instance("o-1"), "s", "warning", WHY_PAUSED))
    session = feed.catalog.sessions.find("s")
    assert session is not None
    feed.apply(Suspect("s", session.attachment))

    feed.apply(Attach("s", "a", 1_000, 500))

    [record] = feed.catalog.records("orders")
    assert (record.suspect, record.why) == (False, WHY_PAUSED)
