"""A deployed application with a service, two workers and four scheduled jobs on two machines.

The units use the code of ``waypost run`` to ask whether they may start, to record their runs, to
wait for a lock and to claim a time. Their programs, systemd and ``waypost deploy`` are models. A
schedule is a number of seconds, and its times are the multiples of that number.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, Literal, NamedTuple, cast

import msgspec
import pytest
from msgspec.structs import replace

import waypost
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Program, Provider
from waypost._apps.run import claims, runs, singleton
from waypost._apps.run.invocation import Invocation
from waypost._apps.run.standing import may_start
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    Confirmation,
    Placement,
    RecordedProgram,
    instance_id_of,
)
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.native.programs import LOST_LOCK, LOST_LOCK_CODE, singleton_key
from waypost._client.admin import request_configuration, write_application
from waypost._client.lifecycle.settings import CONFIRM_S

_SOURCE: Final = "shop"
_BOTH: Final = "m1", "m2"
_WORK_S: Final = 3.0
"""How long a job works, and how long a deploy watches a new replica."""
_RESTART_S: Final = 2.0
"""How long systemd waits before it restarts a worker."""


class Table(NamedTuple):
    """A program's table in services.toml."""

    name: str
    kind: Literal["service", "worker", "job"]
    machines: tuple[str, ...]
    is_singleton: bool = False
    every_s: int = 0


class Release(NamedTuple):
    """One version of a program on one machine."""

    table: Table
    machine: str
    version: str
    server: str
    confirmation: Path

    @property
    def name(self) -> str:
        return f"{self.table.name}@{self.machine}"

    @property
    def invocation(self) -> Invocation:
        table = self.table
        schedule = str(table.every_s or "")
        entry = SimpleNamespace(
            name=table.name, kind=table.kind, times=schedule, options={"version": self.version}
        )
        invocation = Invocation(table.name, {}, self.server, is_server_given=True, namespace=None)
        return invocation._replace(confirmation=self.confirmation, file_entry=entry)


class Service(Provider):
    """A replica of a service."""

    def __init__(self, release: Release, port: int) -> None:
        super().__init__(release.name, release.machine, release.table.name, release.version, port)
        self._release = release

    @asynccontextmanager
    async def _registered(self) -> AsyncIterator[None]:
        release = self._release
        assert await may_start(release.confirmation, release.server, is_job=False)

        instance_id = instance_id_of(self.machine, self.version, 1)
        async with waypost.connect(release.server, cache_dir=None) as registry:
            registration = await registry.register(
                self.service, id=instance_id, host=self.ip, port=self.port, version=self.version
            )
            yield
            await registration.drain(CONFIRM_S)


class Unit(Program):
    """A replica of a worker, or one run of a job."""

    def __init__(self, release: Release) -> None:
        super().__init__(release.name, release.machine)
        self._release = release
        self._is_job = release.table.kind == "job"
        self.has_worked = False

    async def _main(self, stop: asyncio.Event) -> None:
        self._has_started = True
        await self._run(stop)
        while not self._is_job and not stop.is_set():
            await asyncio.sleep(_RESTART_S)
            await self._run(stop)

    async def _run(self, stop: asyncio.Event) -> None:
        release = self._release
        if not await may_start(release.confirmation, release.server, is_job=self._is_job):
            return

        invocation = release.invocation
        recorder = runs.recorder_for(cast("Any", invocation.file_entry), invocation)
        if release.table.is_singleton:
            await self._run_with_lock(recorder, stop)
        else:
            recorder.open()
            await self._work(stop)
            await recorder.end(0, "")

    async def _run_with_lock(self, recorder: runs.Recorder, stop: asyncio.Event) -> None:
        """Act like ``Singleton.follow``, which needs signals and a supervisor."""
        release = self._release
        unused = cast("Any", None)
        waiter = singleton.Singleton(release.invocation, unused, unused, recorder, [])
        loss = None

        async with waypost.connect(release.server, cache_dir=None) as waiter._registry:
            if not self._is_job:
                recorder.open()

            turn = asyncio.create_task(waiter._await_turn())
            stopped = asyncio.create_task(stop.wait())
            await asyncio.wait([turn, stopped], return_when=asyncio.FIRST_COMPLETED)
            stopped.cancel()
            is_active = turn.done() and turn.result()
            turn.cancel()

            attempt = waiter._attempt
            if is_active:
                assert attempt is not None
                if self._is_job:
                    recorder.open()
                work = asyncio.create_task(self._work(stop))
                while not work.done() and (loss := attempt.loss) is None:
                    await asyncio.wait([work], timeout=1)
                work.cancel()
            if attempt is not None:
                await attempt.release()

        if loss is None:
            await recorder.end(0, "")
        else:
            await recorder.end(LOST_LOCK_CODE, LOST_LOCK)

    async def _work(self, stop: asyncio.Event) -> None:
        self.has_worked = True
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), _WORK_S if self._is_job else None)


class Application:
    """Plays ``waypost deploy`` and the timers of systemd.

    Attributes:
        dead_timers: The jobs whose timers do not start a run.
        runs: For each job and each of its times so far, the number of machines that have run it.
    """

    def __init__(
        self,
        deployment: Deployment,
        directory: Path,
        patch: pytest.MonkeyPatch,
        hour_s: int,
        day_s: int,
    ) -> None:
        self._deployment = deployment
        self._directory = directory
        self._tables = (
            Table("api", "service", _BOTH),
            Table("mail", "worker", ("m1",)),
            Table("beat", "worker", _BOTH, is_singleton=True),
            Table("sync", "job", ("m1",), every_s=hour_s),
            Table("report", "job", _BOTH, is_singleton=True, every_s=hour_s),
            Table("backup", "job", ("m2",), every_s=day_s),
            Table("invoice", "job", _BOTH, is_singleton=True, every_s=day_s),
        )
        self.dead_timers: set[str] = set()
        self.runs: dict[str, list[int]] = {
            table.name: [] for table in self._tables if table.every_s
        }
        self._record = ApplicationRecord(source=_SOURCE)
        self._servers: dict[str, str] = {}
        self._releases: dict[tuple[str, str], Release] = {}
        self._replicas: dict[str, Program] = {}

        patch.setattr(runs, "next_times", _next_times)
        patch.setattr(claims, "next_times", _next_times)
        patch.setattr(singleton, "is_started_by_hand", lambda _: False)

    async def deploy(self) -> None:
        """Replace the programs one by one, and write the record before, between and after."""
        number = self._record.deploy + 1
        await self._write(deploy=number, is_deploying=True)

        for table in self._tables:
            placements = {}
            for machine in table.machines:
                placements[machine] = await self._install(table, machine)
            program = RecordedProgram(
                service=table.name,
                kind=table.kind,
                is_scheduled=bool(table.every_s),
                machines=placements,
                deploy=number,
            )
            await self._write(programs=self._record.programs | {table.name: program})

        await request_configuration(self._operator, ConfigurationRequest("apply", self._declared()))
        await self._write(is_deploying=False, completed=number, current=f"/srv/r{number}")

    async def run_jobs(self, due_s: int) -> None:
        """Wait until a Unix time, start the jobs that are then due, and wait for their ends."""
        await advance(due_s - time.time())

        units: dict[str, list[Unit]] = {}
        for table in self._tables:
            is_due = table.every_s and due_s % table.every_s == 0
            if is_due and table.name not in self.dead_timers:
                releases = [self._releases[table.name, machine] for machine in table.machines]
                units[table.name] = [Unit(release) for release in releases]
                for unit in units[table.name]:
                    unit.launch()

        for name, started in units.items():
            for unit in started:
                await asyncio.wait_for(unit.process._exited.wait(), 120)
            self.runs[name].append(sum(unit.has_worked for unit in started))

    @property
    def _operator(self) -> str:
        return self._deployment.operator_at(self._deployment.leader)

    async def _write(self, **changes: Any) -> None:
        before = self._record
        self._record = replace(before, serial=before.serial + 1, **changes)
        await write_application(self._operator, self._record, before.deploy, [])

    async def _install(self, table: Table, machine: str) -> Placement:
        number = self._record.deploy
        release = await self._confirm(table, machine, f"r{number}-{number:06x}")
        self._releases[table.name, machine] = release
        placement = Placement(
            version=release.version, folder=f"/srv/r{number}", replicas=1, build="1", deploy=number
        )
        if table.every_s:
            due_in_ms = round(-time.time() % table.every_s * 1000)
            return replace(placement, due_in_ms=due_in_ms, gap_ms=table.every_s * 1000)

        new = Service(release, 9000 + number) if table.kind == "service" else Unit(release)
        await new.start()
        await advance(_WORK_S)
        if old := self._replicas.get(release.name):
            await old.process.terminate()
        self._replicas[release.name] = new
        return placement

    async def _confirm(self, table: Table, machine: str, version: str) -> Release:
        name = table.name
        if name not in self._servers:
            keys = (singleton_key(name),) if table.is_singleton else ()
            grants = Grants(register=(name,), keys=keys)
            self._servers[name] = await self._deployment.identity(name, grants)

        confirmation = Confirmation(
            source=_SOURCE,
            program=name,
            machine=machine,
            version=version,
            deploy=self._record.deploy,
        )
        file = self._directory / f"{name}-{machine}-{version}.json"
        file.write_bytes(msgspec.json.encode(confirmation))
        os.utime(file, (time.time(), time.time()))
        return Release(table, machine, version, self._servers[name], file)

    def _declared(self) -> Apply:
        services, workers, jobs = {}, {}, {}
        for table in self._tables:
            if table.kind == "service":
                services[table.name] = DeclaredService(min_instances=len(table.machines))
            elif table.kind == "worker":
                workers[table.name] = DeclaredWorker(singleton=table.is_singleton)
            else:
                jobs[table.name] = DeclaredJob(singleton=table.is_singleton)
        return Apply(_SOURCE, services=services, workers=workers, jobs=jobs)


def _next_times(schedule: str, after_s: float) -> list[int]:
    every_s = int(schedule)
    return [(int(after_s) // every_s + 1) * every_s]
