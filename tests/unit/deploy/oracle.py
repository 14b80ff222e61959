"""Judges a history of deploys by the commands, their output and the machines' units.

1. While the registry is reachable, db runs at most once, and only on a machine that the latest
   successful deploy or a later one has named.
2. No program of the accepted release is stopped, unless a later deploy has replaced it, has moved
   it, or has succeeded without its machine.
3. No one-time job runs again after a deploy has reported its success.
4. Except in a rollback, api has been replaced before a new version of its caller web starts.
5. A deploy that is not interrupted leaves only accepted versions running.
6. A successful restart replaces every replica of its program, and needs no canary unless the
   program has changed. A successful removal leaves no unit and no token on its machines, and stops
   the programs of all others.

The oracle never reads the record, a copy or a confirmation.
"""

import re
from typing import NamedTuple

from tests.unit.deploy.outcomes import is_rollback
from tests.unit.deploy.supervised import MACHINES, NODES, Replica, SupervisedFleet

_REGISTRY = "registry"

_Run = tuple[str, str, str]
"""A job that must run only once: its name, its folder or version, and its machine or ""."""


class Violation(AssertionError):
    """A check has failed."""


class Command(NamedTuple):
    """One run of ``waypost deploy``."""

    folder: str
    machines: list[str]
    """The machines in --ssh, with the lead first."""
    homes: dict[str, str]
    """The machine of each program, or "all". A removal has none."""
    restart: str = ""
    """The program in --restart."""

    @property
    def is_removal(self) -> bool:
        return not self.homes

    @property
    def data_homes(self) -> set[str]:
        return set() if self.is_removal else {self.homes["db"]}

    def places(self, replica: Replica) -> bool:
        is_home = self.homes.get(replica.program) in (replica.machine, "all")
        return is_home and replica.machine in self.machines


class Memory(NamedTuple):
    """The part of the history that a backup holds."""

    deploys: int
    runs: set[_Run]


class Oracle:
    """Raises ``Violation`` after the step in which a check fails."""

    def __init__(self, fleet: SupervisedFleet) -> None:
        self._fleet = fleet
        fleet.on_change = self._watch_data

        self._data_homes = set[str]()
        """The machines that the latest successful deploy or a later one has named for db."""
        self._absences = list[set[str]]()
        """The machines that have missed each deploy, or its end."""
        self._excused = set[str]()
        self._stray_data = ""
        """A violation in the middle of a deploy, which is raised once the deploy has cleaned up."""

        self._accepted = set[Replica]()
        """The replicas that no deploy has had a reason to stop."""
        self._installed = set[Replica]()

        self._known_runs = {place: set[_Run]() for place in (_REGISTRY, *NODES)}
        """The successes that the registry and each machine with a node must know."""

    def before_deploy(self, command: Command) -> None:
        self._data_homes |= command.data_homes
        self._installed = self._replicas_on(command.machines)

    def after_deploy(self, command: Command, *, has_succeeded: bool, is_interrupted: bool) -> None:
        self._check_data()

        connected = {host.name for host in self._fleet.connected}
        self._absences.append(set(MACHINES) - connected.intersection(command.machines))
        if has_succeeded:
            self._data_homes = command.data_homes
            self._excused.clear()
            self._check_restart(command)
            self._check_removal(command)

        self._check_runs(command, is_interrupted=is_interrupted)
        if not is_interrupted:
            self._check_order()
            self._check_leftovers(command)

        before = self._accepted
        if has_succeeded:
            self._accepted = self._replicas_on(command.machines)
        else:
            self._accepted = self._accepted_after_failure(command, is_interrupted=is_interrupted)
        self._check_stops(before & self._accepted)

    def back_up(self) -> Memory:
        return Memory(len(self._absences), set(self._known_runs[_REGISTRY]))

    def restore(self, memory: Memory) -> None:
        # Until a deploy succeeds, a restored registry cannot stop the db of a machine that has
        # missed a deploy since the backup.
        self._excused.update(*self._absences[memory.deploys :])
        self._known_runs[_REGISTRY] = set(memory.runs)

    def check(self) -> None:
        """Check the machines between two steps."""
        self._fleet.settle()
        self._check_data()
        self._check_stops(self._accepted)

    # A program with data runs only where it should.

    def _watch_data(self) -> None:
        if not self._fleet.has_quorum:
            return

        machines = list[str]()
        for host in self._fleet.connected:
            if host.name not in self._excused:
                machines += [host.name for replica in host.working if replica.program == "db"]

        if len(machines) > 1 or not self._data_homes.issuperset(machines):
            self._stray_data = f"db takes calls on {machines}. Named: {sorted(self._data_homes)}."

    def _check_data(self) -> None:
        if self._stray_data:
            raise Violation(self._stray_data)

    # No program of the accepted release is stopped.

    def _check_stops(self, accepted: set[Replica]) -> None:
        if wronged := self._fleet.stopped & accepted:
            raise Violation(f"An accepted program was stopped: {min(wronged)}.")
        self._fleet.stopped.clear()

    def _accepted_after_failure(self, command: Command, *, is_interrupted: bool) -> set[Replica]:
        installed = self._replicas_on(command.machines)
        successors = {replica.program for replica in installed - self._accepted}
        accepted = installed - self._installed

        for replica in self._accepted:
            is_left_out = replica.machine not in command.machines
            if not is_left_out and replica not in installed:
                continue

            # An interrupted deploy may have come as far as a move, or as its success.
            is_moved = replica.program == "db" and not command.places(replica)
            may_have_ended = is_interrupted and (is_moved or is_left_out)
            is_superseded = replica.program in successors or (is_moved and is_left_out)
            if command.places(replica) or not (may_have_ended or is_superseded):
                accepted.add(replica)
        return accepted

    def _replicas_on(self, machines: list[str]) -> set[Replica]:
        """Return the replicas that some machines would start at boot."""
        replicas = set[Replica]()
        for machine in machines:
            for target in self._fleet.hosts[machine].units.glob("*.target"):
                units = re.findall(r"^Wants=(.*)", target.read_text(), re.MULTILINE)
                replicas.update(Replica(machine, unit) for unit in units)
        return replicas

    # Services that are released together keep their order, and leave nothing behind.

    def _check_order(self) -> None:
        # Only a trial is preceded by the request "forget".
        tried = [name for name, _, _ in self._fleet.registry.requests.get("forget", ())]
        if is_rollback(self._fleet) or "web" not in tried:
            return

        for event in reversed(self._fleet.events):
            if event.startswith("start web "):
                return
            if event.startswith(("start api ", "stop api ")):
                raise Violation(f"A new caller has met a callee that was changing: {event}.")

    def _check_leftovers(self, command: Command) -> None:
        for name in command.machines:
            host = self._fleet.machines[name]
            if leftovers := set(host.running) - set(host.booted):
                raise Violation(f"{name} still runs {min(leftovers)}, which is not accepted.")

    # A restart and a removal are complete.

    def _check_restart(self, command: Command) -> None:
        for replica in self._installed & self._replicas_on(command.machines):
            if replica.program == command.restart:
                raise Violation(f"A restart has kept {replica}.")

        is_changed = any("released as usual" in line for line in self._fleet.output)
        is_running = any(replica.program == command.restart for replica in self._installed)
        (canaries,) = self._fleet.registry.requests["prepare"]
        if command.restart in canaries and is_running and not is_changed:
            raise Violation(f"The restart of {command.restart} had a canary.")

    def _check_removal(self, command: Command) -> None:
        if not command.is_removal:
            return

        for host in self._fleet.connected:
            remains = host.remains
            if host.working or (remains and host.name in command.machines):
                raise Violation(f"A removal has left {host.working or remains} on {host.name}.")

    # No job runs again after a known success.

    def _check_runs(self, command: Command, *, is_interrupted: bool) -> None:
        # A success is lost if the registry was restored, and no machine that knows it takes part.
        places = [place for place in self._known_runs if place in (_REGISTRY, *command.machines)]
        known = set[_Run]().union(*(self._known_runs[place] for place in places))

        events = "\n".join(self._fleet.events)
        for job, label, machine in re.findall(r"start (migrate|seed) (\S+) (\S+)", events):
            run = job, label, machine if command.homes[job] == "all" else ""
            if run in known:
                raise Violation(f"A job has run again: {job} {label} on {machine}.")

            # A success is not known before the command has reported it.
            if any(line.startswith(f"{job} {label}: done") for line in self._fleet.output):
                self._known_runs[_REGISTRY].add(run)
                for host in self._fleet.connected:
                    if host.name in places:
                        self._known_runs[host.name].add(run)

        if not is_interrupted:
            for place in places:
                self._known_runs[place] |= known
