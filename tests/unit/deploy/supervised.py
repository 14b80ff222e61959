"""Three simulated machines whose programs ask the nodes whether they may run.

The programs follow ``waypost._supervisor.standing``. They read their real confirmations, and the
real rule decides. The registry has further nodes elsewhere, so its quorum is a separate switch.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.host import Host, title_of
from waypost._protocol.native import applications
from waypost._protocol.native.applications import ApplicationRecord, Confirmation

NODES = ("m1", "m2")
MACHINES = (*NODES, "m3")
_PROGRAMS = "ads", "api", "db", "mail", "migrate", "report", "seed", "web"
_QUORUM_OPERATIONS = (
    *("check", "read record", "write record", "prepare", "forget", "verdict", "abort"),
    *("cancel", "withdraw", "apply", "whoami", "obtain", "renew", "callers", "clear"),
)


class Replica(NamedTuple):
    """A replica or a timer of one version on one machine."""

    machine: str
    unit: str

    @property
    def program(self) -> str:
        return title_of(self.unit).split()[0]


class SupervisedHost(Host):
    """A machine on which a superseded program's unit stays active, but runs nothing.

    Attributes:
        node_record: The record in this machine's node, which is stale until the node catches up.
    """

    def __init__(self, fleet: "SupervisedFleet", name: str) -> None:
        super().__init__(fleet, name, has_node=name in NODES)
        self._fleet = fleet
        self.grants = None if self.has_node else _PROGRAMS
        self.node_record: ApplicationRecord | None = None

        self._confirmations = dict[str, Confirmation | None]()
        """The confirmation that each unit has read last."""
        self._verdicts = dict[str, Confirmation]()
        """The contents of each program's superseded.json, which outlasts a boot."""

    @property
    def is_connected(self) -> bool:
        return self.is_on and self.is_reachable

    @property
    def working(self) -> list[Replica]:
        """The replicas and timers that are active, and have not been told to stop."""
        units = [unit for unit in self._supervised_units() if not self._is_stopped(unit)]
        return [Replica(self.name, unit) for unit in units]

    @property
    def alive(self) -> tuple[str, ...]:
        if not self.is_connected:
            return ()

        processes = [replica for replica in self.working if replica.unit.endswith(".service")]
        return tuple(sorted({replica.program for replica in processes}))

    def mode(self, unit: str) -> str:
        return "silent" if self._is_stopped(unit) else super().mode(unit)

    def boot(self) -> None:
        self._fleet.current = self
        super().boot()

    def start(self, unit: str) -> None:
        if unit not in self.states:
            self._confirmations.pop(unit, None)
        super().start(unit)

    def supervise(self, *, is_due: bool) -> None:
        """Let each program ask the nodes if that is due, or if it or its confirmation is new."""
        for unit in self._supervised_units():
            own = self._read_confirmation(unit)
            is_new = own != self._confirmations.get(unit)
            self._confirmations[unit] = own

            if own and (is_due or is_new) and self._is_superseded(own):
                self._verdicts[own.program] = own
            if self._is_stopped(unit):
                self._fleet.stopped.add(Replica(self.name, unit))

    def _supervised_units(self) -> list[str]:
        active = [unit for unit, state in self.states.items() if state == "active"]
        return [unit for unit in active if not self._is_job(unit)]

    def _is_stopped(self, unit: str) -> bool:
        own = self._confirmations.get(unit)
        return own is not None and self._verdicts.get(own.program) == own

    def _read_confirmation(self, unit: str) -> Confirmation | None:
        command = self._setting(unit.replace(".timer", ".service"), "ExecStart")
        file = Path(command[command.index("--confirmation") + 1])
        return msgspec.json.decode(file.read_bytes(), type=Confirmation) if file.exists() else None

    def _is_superseded(self, own: Confirmation) -> bool:
        """Return True if any node that this machine reaches says so, even a stale one."""
        records = [self.node_record]
        if self.is_reachable:
            records += [host.node_record for host in self._fleet.connected]
        if self.is_reachable and self._fleet.has_quorum:
            records.append(self._fleet.registry.record)

        return any(applications.supersession_of(record, own) for record in records if record)


class SupervisedFleet(Fleet):
    """Three machines, of which m1 and m2 have a node.

    Attributes:
        stopped: The replicas that a verdict has stopped, or has kept from starting.
        is_eager: Whether the programs ask before each request, or only when time passes.
        is_killed: Whether ``kill_at`` has struck.
        lose_quorum_at: The number of the request before which the registry loses its quorum.
        on_change: The function to call whenever a program may have started.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(folder, monkeypatch)
        self.registry.nodes = 5
        self.registry.forgives = True

        self.stopped = set[Replica]()
        self.is_eager = False
        self.is_killed = False
        self.lose_quorum_at = -1
        self.on_change: Callable[[], object] = lambda: None
        self.on_sleep = self.settle

    @property
    def connected(self) -> list[SupervisedHost]:
        return [host for host in self.machines.values() if host.is_connected]

    @property
    def has_quorum(self) -> bool:
        return not self.registry.failing

    def set_quorum(self, *, is_present: bool) -> None:
        self.registry.failing = set() if is_present else set(_QUORUM_OPERATIONS)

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

    def _supervise(self, *, is_due: bool) -> None:
        # The programs ask first, so that they meet the node of a returning machine while stale.
        for host in self.machines.values():
            if is_due or host is self.current:
                host.supervise(is_due=is_due)

        for host in self.connected:
            if host.has_node and self.has_quorum:
                host.node_record = self.registry.record
        self.on_change()
