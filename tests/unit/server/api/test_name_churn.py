"""A node keeps nothing for the identities that are gone."""

from unittest.mock import Mock

import pytest

from tests.support.nodes import running_server
from waypost.errors import Unauthenticated

pytestmark = pytest.mark.slow

ROUNDS = 20


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_usage_counters_of_revoked_identities_are_freed() -> None:
    async with running_server() as server:
        tracker = server.registry.connection_tracker
        for number in range(ROUNDS):
            revoked = Mock(has_token=True)
            revoked.identity.name, revoked.identity.grants.admin = f"job-{number}", False
            revoked.refresh.side_effect = Unauthenticated("The token was revoked.")
            tracker.accounts.usage_of_client(revoked, "127.0.0.1")
            tracker.warnings.exposed(revoked, "127.0.0.1")

        assert (len(tracker.accounts._by_identity), len(tracker.warnings._exposed)) == (1, 1)
