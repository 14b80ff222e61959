"""Three simulated machines whose programs ask the nodes whether they may run, and register.

``Host.name`` is a place in the rack, whose machine can be renamed or replaced. The registry has
further nodes elsewhere, so its quorum is a separate switch.
"""

import itertools
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.unit.apps.deploy.fleet import Fleet, Registry
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.process import Process, Replica, read_confirmation
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Confirmation,
    Departure,
    source_in,
)

MACHINES = "m1", "m2", "m3"
_PROGRAMS = "ads", "api", "db", "mail", "migrate", "report", "seed", "web"
_GRANTS = *_PROGRAMS, *(f"staging.{program}" for program in _PROGRAMS)
_QUORUM_OPERATIONS = (
    *("check", "read record", "write record", "prepare", "forget", "verdict", "abort"),
    *("cancel", "withdraw", "apply", "whoami", "obtain", "renew", "callers", "clear"),
)


class SupervisedHost(Host):
    """A machine on which a superseded program's unit stays active, but runs nothing.

    Attributes:
        serial: Tells the machine from all others that have been in its place.
        node_address: The address of its node, or "" if it has none.
        node_record: The record in that node, which is stale until the node catches up.
        verdicts: The contents of each program's superseded.json, which outlasts a boot.
        unmasked: The confirmations in the programs' original.json, which also does.
        copied: The confirmations that came with another machine's disk.
    """

    def __init__(self, fleet: SupervisedFleet, name: str) -> None:
        super().__init__(fleet, name, has_node=False)
        self._fleet = fleet
        self.private = self.private.with_name(source_in("shop", fleet.namespace))
        self.grants = _GRANTS
        self.serial = name
        self.node_address = ""
        self.node_record: ApplicationRecord | None = None

        self.verdicts = dict[str, Confirmation]()
        self.unmasked = set[Confirmation]()
        self.copied = set[Confirmation]()
        self._processes = dict[str, Process]()

    @property
    def is_connected(self) -> bool:
        return self.is_on and self.is_reachable

    @property
    def is_copy(self) -> bool:
        """Whether it still has units of the machine whose disk it got."""
        return bool(self.copied) and not self.copied.isdisjoint(self._confirmations())

    @property
    def processes(self) -> list[Process]:
        """The replicas and timers whose units are active."""
        return [self._processes[unit] for unit in self._processes if self._is_active(unit)]

    @property
    def working(self) -> list[Process]:
        return [process for process in self.processes if process.is_working]

    @property
    def alive(self) -> tuple[str, ...]:
        own = [process for process in self._fleet.registered if process.host is self]
        return tuple(sorted({process.program for process in own}))

    def set_node(self, address: str) -> None:
        """Give the machine a new node, or none if ``address`` is ""."""
        self.node_address = address
        self.node_record = None
        self.has_node = bool(address)
        self.grants = None if address else _GRANTS

    def become_new(self, name: str, original: SupervisedHost | None, *, keeps_id: bool) -> None:
        """Give the place to a new machine, with an empty disk or a copy of another one's."""
        self.serial = self._fleet.new_name()
        self.host_name = name
        self.is_reachable = True
        self.erase()
        for memory in self.verdicts, self.unmasked, self.copied:
            memory.clear()
        if original is None:
            return

        self.become_copy_of(original)
        self.verdicts = dict(original.verdicts)
        self.copied = self._confirmations()
        if keeps_id:
            self.set_id((original.root / "etc/machine-id").read_text().strip())
        self.boot()

    def boot(self) -> None:
        self._fleet.current = self
        super().boot()

    def supervise(self, *, is_due: bool) -> None:
        for unit in self.states:
            if unit not in self._processes and self._is_active(unit) and not self._is_job(unit):
                self._processes[unit] = Process(self._fleet, self, unit)

        for process in self.processes:
            process.supervise(is_due=is_due)
            if process.is_superseded and process.confirmation not in self.copied:
                self._fleet.stopped.add(process.replica)

    def start(self, unit: str) -> None:
        if not self._is_active(unit):
            self._processes.pop(unit, None)
        super().start(unit)

    def _is_active(self, unit: str) -> bool:
        return self.states.get(unit) == "active"

    def _confirmations(self) -> set[Confirmation]:
        files = self.root.glob("etc/waypost-deploy/*/*@*.json")
        return {own for file in files if (own := read_confirmation(file))}


class SupervisedRegistry(Registry):
    """Knows only the programs that have registered, and keeps each token under its holder."""

    def __init__(self, fleet: SupervisedFleet) -> None:
        super().__init__(fleet)
        self._supervised = fleet
        self.nodes = 5
        self.forgives = True

    async def read_record(self) -> ApplicationState:
        state = await super().read_record()
        programs = self.record.programs if self.record else {}

        alive = dict[str, tuple[str, ...]]()
        for process in self._supervised.registered:
            if process.program in programs:
                name = programs[process.program].current_name(_registered_name(process))
                alive[name] = *alive.get(name, ()), process.program
        return replace(state, alive=alive)

    async def write_record(
        self, record: ApplicationRecord, after: int, departures: Sequence[Departure]
    ) -> None:
        by_holder = [replace(each, machine=each.holder or each.machine) for each in departures]
        await super().write_record(record, after, by_holder)

    async def deploy_rights(self, server: str) -> tuple[str, tuple[str, ...] | None]:
        _, grants = await super().deploy_rights(server)
        return self._caller(), grants

    async def obtain_token(self, server: str, identity: str, holder: str) -> str:
        is_admin = self._fleet.current.has_node
        return await super().obtain_token(server, identity, holder if is_admin else self._caller())

    async def renewed(self, server: str, identity: str, stored: str) -> str:
        self._receive("renew", (server, identity, stored))
        token = stored.partition("@")[0]
        return f"{token}@{self.address}" if token in self.tokens.values() else ""

    def _caller(self) -> str:
        return f"machine-{self._supervised.machines[self._fleet.current.name].serial}"

    def _modes(self, name: str, version: str, ids: Sequence[str]) -> set[str]:
        instances = {
            process.instance_id: process.host.mode(process.replica.unit)
            for process in self._supervised.registered
            if (process.program, process.version) == (name, version)
        }
        return {instances.get(each, "silent") for each in ids or instances} or {"silent"}


def _registered_name(process: Process) -> str:
    """Return the machine that a process names in its instance id or its run."""
    if process.instance_id:
        return process.instance_id.partition("-")[0]
    return process.confirmation.machine if process.confirmation else process.host.host_name


class SupervisedFleet(Fleet):
    """Three machines, of which m1 and m2 begin with a node.

    Attributes:
        members: The addresses of the nodes. The first one is on none of the machines.
        stopped: The replicas that a verdict has stopped, or has kept from starting.
        is_eager: Whether the programs ask before each request, or only when time passes.
        is_killed: Whether ``kill_at`` has struck.
        lose_quorum_at: The number of the request before which the registry loses its quorum.
        on_change: The function to call whenever a program may have started.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, namespace: str = "") -> None:
        self.namespace = namespace
        self._numbers = itertools.count(4)
        super().__init__(folder, monkeypatch)
        monkeypatch.setattr(os, "fsync", lambda _: None)  # A simulated power cut loses no write.

        self.members = list[str]()
        self._holders = dict[tuple[str, str], Process]()
        """The process that has each instance id of each program."""
        self.stopped = set[Replica]()
        self.is_eager = False
        self.is_killed = False
        self.lose_quorum_at = -1
        self.on_change: Callable[[], object] = lambda: None
        self.on_sleep = self.settle

        self.replace_distant_node()
        for name in "m1", "m2":
            self.set_node(self.machines[name], is_present=True)

    @property
    def connected(self) -> list[SupervisedHost]:
        return [host for host in self.machines.values() if host.is_connected]

    @property
    def has_quorum(self) -> bool:
        return not self.registry.failing

    @property
    def registered(self) -> list[Process]:
        """The services and workers that renew their leases."""
        processes = [process for host in self.connected for process in host.processes]
        return [
            process
            for process in processes
            if process.may_be_registered and not (process.is_timer or self.lacks_id(process))
        ]

    def lacks_id(self, process: Process) -> bool:
        """Return True if a service has not got its instance id, so that no caller finds it."""
        key = process.program, process.instance_id
        return bool(process.instance_id) and self._holders.get(key) is not process

    def new_name(self) -> str:
        return f"m{next(self._numbers)}"

    def set_quorum(self, *, is_present: bool) -> None:
        self.registry.failing = set() if is_present else set(_QUORUM_OPERATIONS)

    def set_node(self, host: SupervisedHost, *, is_present: bool) -> None:
        """Remove a machine's node, if it has one. Then add a new one, if it should have one."""
        host.set_node(f"{self.new_name()}:7700" if is_present else "")
        self._set_members(self.members[0])

    def replace_distant_node(self) -> None:
        self._set_members(f"{self.new_name()}:7700")

    def settle(self) -> None:
        """Let enough time pass that every program has asked the nodes."""
        self._supervise(is_due=True)

    def record(self, event: str) -> None:
        self.events.append(event)
        self.times_s[event] = self.now_s
        if event.startswith("start"):
            self._supervise(is_due=False)
        if event in self.after:
            self.after.pop(event)()

    def before_request(self, host: Host) -> None:
        self._supervise(is_due=self.is_eager)
        self.is_killed |= self.counts["requests"] + 1 == self.kill_at
        super().before_request(host)

        if self.counts["requests"] == self.lose_quorum_at:
            self.set_quorum(is_present=False)

    def _create_hosts(self) -> dict[str, Host]:
        self.machines = {name: SupervisedHost(self, name) for name in MACHINES}
        return dict(self.machines)

    def _create_registry(self) -> Registry:
        return SupervisedRegistry(self)

    def _set_members(self, distant: str) -> None:
        own = [host.node_address for host in self.machines.values() if host.has_node]
        self.members = [distant, *own]
        self.registry.address = ",".join(self.members)

    def _supervise(self, *, is_due: bool) -> None:
        # The programs ask first, so that they meet the node of a returning machine while stale.
        for host in self.machines.values():
            if is_due or host is self.current:
                host.supervise(is_due=is_due)

        if self.has_quorum:
            self._register()
            for host in self.connected:
                host.node_record = self.registry.record if host.has_node else None
        self.on_change()

    def _register(self) -> None:
        """Free the ids of the services that have ended or are cut off. Let the others claim one."""
        processes = [process for host in self.connected for process in host.processes]
        services = [each for each in processes if each.instance_id and each.may_be_registered]
        self._holders = {key: each for key, each in self._holders.items() if each in services}

        for process in services:
            key = process.program, process.instance_id
            if self.lacks_id(process) and process.claims_id(is_held=key in self._holders):
                self._holders[key] = process
