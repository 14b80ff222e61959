"""Search for the rare start after which a Celery gevent worker takes no tasks."""

import asyncio
import os

import pytest

from tests.interop.deploy.fleet import empty_fleet

STARTS = int(os.environ.get("CELERY_STARTS", "100"))


@pytest.mark.prove
@pytest.mark.timeout(600)
async def test_every_gevent_worker_takes_tasks() -> None:
    async with empty_fleet(f"python -m shop.celery_starts {STARTS}", 1) as replicas:
        replicas.spawn(port := replicas.ports[0])

        assert await asyncio.to_thread(replicas.processes[port].wait) == 0
        assert replicas.log.count("Waypost registered") == STARTS
