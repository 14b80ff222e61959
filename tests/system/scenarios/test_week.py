"""A healthy application sends no message, however often it is deployed or its nodes restart."""

import asyncio
import itertools
import time
from pathlib import Path

import pytest

from tests.virtual.application import Application
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Chat
from tests.virtual.quiet_time import follow_calendar, wait_quietly

pytestmark = pytest.mark.virtual_time

SETTLE_S = 10
"""How long the normal pace lasts after an operation, so that all clients have reconnected."""
WEEK = pytest.mark.prove, pytest.mark.timeout(4 * 3600)


async def restart_in_turn(deployment: Deployment) -> None:
    for node in deployment.leader, *deployment.followers:
        await deployment.restart(node)
        await advance(2)


async def restart_together(deployment: Deployment) -> None:
    """Stop all nodes for long enough that the singletons lose their locks."""
    await asyncio.gather(*(node.process.terminate() for node in deployment.nodes))
    await advance(15)
    await asyncio.gather(*(node.start() for node in deployment.nodes))


@pytest.mark.parametrize(
    ("hour_s", "day_s", "hours", "hours_per_operation"),
    [
        pytest.param(600, 1200, 3, 1, id="short"),
        pytest.param(3600, 86_400, 7 * 24, 4, id="week", marks=WEEK),
    ],
)
async def test_only_a_dead_timer_causes_a_message(
    deployment: Deployment,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    hour_s: int,
    day_s: int,
    hours: int,
    hours_per_operation: int,
) -> None:
    follow_calendar(monkeypatch)
    await (chat := Chat(tmp_path / "url")).start()
    deployment.node_options = {"notify_url_file": chat.url_file, "backup_dir": tmp_path / "backups"}
    await deployment.start_cluster()
    shop = Application(deployment, tmp_path, monkeypatch, hour_s, day_s)
    await shop.deploy()

    rng = deployment.world.main.rng
    operations = itertools.cycle(
        [
            lambda: restart_together(deployment),
            shop.deploy,
            lambda: restart_in_turn(deployment),
            shop.deploy,
            lambda: restart_in_turn(deployment),
        ]
    )
    first_s = (int(time.time()) // hour_s + 1) * hour_s
    last_s = first_s + hours * hour_s

    for hour, due_s in enumerate(range(first_s, last_s, hour_s)):
        if hour % hours_per_operation:
            await wait_quietly(due_s - 1)
            await shop.run_jobs(due_s)
        else:
            # The jobs become due at some point of the operation.
            await wait_quietly(due_s - rng.uniform(0, 20) * rng.random())
            await asyncio.gather(next(operations)(), shop.run_jobs(due_s))
            await advance(SETTLE_S)
        assert chat.texts == []
        print(f"Hour {hour + 1} of {hours} has passed without a message.", flush=True)

    # After an operation, a single time may be excused. This run ends that.
    await wait_quietly(last_s - 1)
    await shop.run_jobs(last_s)
    assert max(max(counts) for counts in shop.runs.values()) == 1
    assert sum(shop.runs["report"]) >= hours

    shop.dead_timers.add("sync")
    await wait_quietly(last_s + hour_s - 1)
    await shop.run_jobs(last_s + hour_s)
    await wait_quietly(last_s + hour_s + 290)
    assert chat.texts == []

    await wait_quietly(last_s + hour_s + 500)
    (text,) = chat.texts
    assert "JobMissed (sync)" in text
