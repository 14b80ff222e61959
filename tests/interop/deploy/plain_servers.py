"""Run a real server with ``plain_apps.py``, and collect its reports."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpx

from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.provider_reports import ProviderReports, provider_reports
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost.model import Instance

RUN = "waypost run orders --version 1 --"
INSTRUMENT = "import waypost; waypost.instrument('orders', version='1')"
GUNICORN = "gunicorn -b 127.0.0.1:PORT plain_apps"


class Served(NamedTuple):
    reports: ProviderReports
    process: Process
    port: int
    ready_port: int

    @property
    def instances(self) -> list[Instance]:
        records = self.reports.server.node.catalog.service("orders") or {}
        return [each.instance for each in records.values()]

    async def get(self, port: int = 0) -> int:
        async with httpx.AsyncClient(timeout=TIMEOUT_S, verify=False) as client:
            return (await client.get(f"http://127.0.0.1:{port or self.port}")).status_code

    async def is_ready(self) -> bool:
        return await self.get(self.ready_port) == 200

    async def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        await wait_until(lambda: not (self.process.is_running or self.instances), "it has left")
        assert "Traceback" not in self.process.err


@asynccontextmanager
async def served(line: str, directory: Path, setup: str = "") -> AsyncIterator[Served]:
    (directory / "plain_apps.py").write_text(Path(__file__).with_name("plain_apps.py").read_text())
    port, ready_port = free_port(), free_port()
    async with provider_reports() as reports:
        env = os.environ | {"WAYPOST": reports.address, "PORT": str(port), "SETUP": setup}
        env["WAYPOST_READY_PORT"] = str(ready_port)
        env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
        env["PYTHONPATH"] = f"{directory}:{env.get('PYTHONPATH', '')}"
        command = line.replace("PORT", str(port)).split()
        with Process(command, own_group=True, env=env, cwd=directory) as process:
            try:
                await asyncio.to_thread(process.wait_for_stderr, "Waypost registered")
                yield Served(reports, process, port, ready_port)
            finally:
                print(process)
