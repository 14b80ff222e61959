"""An agent never reveals the URLs of a rollout's webhooks."""

import logging

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.waiting import wait_until
from tests.support.webhooks import ROLLOUT_PATH, SECRET, Receiver, ended
from tests.support.webhooks import hook as hook  # noqa: PLC0414
from tests.support.webhooks import secured as secured  # noqa: PLC0414

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_secrets_in_urls_reach_no_agent(
    secured: LocalServer, hook: Receiver, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "waypost")
    admin = await allow(secured, "root", admin=True)
    machine = connection_string_for(secured, await allow(secured, "m1", agent=("m1",)))
    hook.status, body = 500, {"version": "2", "check_url": hook.url, "notify_url": hook.url}
    async with running(machine) as agent:
        await agent.get("health/service/web", token=admin)
        await secured.request(ROLLOUT_PATH, method="PUT", json=body, headers=bearer(admin))
        await ended(secured)
        await wait_until(lambda: "'rolled_back' of the rollout of web." in caplog.text)

        assert SECRET not in (await agent.get("health/service/web", token=admin)).text
    assert SECRET not in caplog.text
