"""Run the RQ recipe of docs/integrations/jobs-and-functions.md with RQ's own worker command."""

import asyncio
import os
import re
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import redis
import rq

from tests.support.nodes import running_server
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.replicas import replicas
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate(
    "It starts a real server for each case. The gate has a sample."
)

PAGE = (ROOT / "docs/integrations/jobs-and-functions.md").read_text()


async def test_jobs_are_counted_and_survive_an_outage(tmp_path: Path) -> None:
    def start(command: str, **environment: str) -> subprocess.Popen[bytes]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        process = stack.enter_context(
            subprocess.Popen(
                shlex.split(command.replace("6379", str(port))),
                cwd=tmp_path,
                env=os.environ | {"PATH": path} | environment,
                stdout=subprocess.PIPE,
            )
        )
        stack.callback(process.kill)
        return process

    async def run(function: str, argument: object) -> Any:
        job = queue.enqueue(f"jobs.{function}", argument)
        await wait_until(lambda: job.get_status() in ("finished", "failed"))
        assert job.is_finished, job.latest_result().exc_string
        return job.return_value()

    (port,) = free_ports(1)
    (tmp_path / "jobs.py").write_text(re.findall(r'"jobs.py"\n(.*?)```', PAGE, re.DOTALL)[0])
    async with AsyncExitStack() as stack, replicas(count=1) as mailer:
        output = start("redis-server --port 6379 --bind 127.0.0.1").stdout or ()
        assert await asyncio.to_thread(any, (b"Ready to accept" in line for line in output))
        queue = rq.Queue(connection=stack.enter_context(redis.Redis("127.0.0.1", port)))
        async with running_server() as node:
            await node.register("mailer", "m", host="127.0.0.1", port=mailer.ports[0])
            address = str(node.native_address)
            command = re.findall(r"^rq worker.*", PAGE, re.MULTILINE)[0]
            start(command, WAYPOST=address, XDG_CACHE_HOME=str(tmp_path))
            store = node.features.traffic.store

            assert [await run("send_receipt", order) for order in range(3)] == [200] * 3
            assert list(tmp_path.glob("waypost/*.msgpack"))
            await wait_until(lambda: [counts.requests for *_, counts in store.own_counts()] == [3])
            await run("send_receipts", [4, 5, 6, 7])
            await wait_until(lambda: [counts.requests for *_, counts in store.own_counts()] == [7])

        assert await run("send_receipt", 8) == 200
