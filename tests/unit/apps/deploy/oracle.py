"""Judges a history of deploys by the commands, their output and the machines' units.

1. While the registry is reachable, db runs at most once, and only on a machine that the latest
   successful deploy or a later one has named.
2. No program of the accepted release is stopped, unless a later deploy has replaced it, has moved
   it, or has succeeded without its machine.
3. No one-time job runs again after a deploy has reported its success, unless it is restarted, or
   has no version and a rollback or a removal has come between. ``job_runs`` says when it must run,
   and ``versioned_jobs`` also counts the successes that no deploy has reported.
4. Except in a rollback, api has been replaced before a new version of its caller web starts.
5. A deploy that is neither refused nor interrupted leaves only accepted versions running.
6. A successful restart replaces every replica of its program, and needs no canary unless the
   program has changed. A successful removal leaves no unit and no token on its machines, and stops
   the programs of all others.
7. After a successful deploy, every placed program runs with a valid token, and keeps doing so. A
   program that has stopped on a machine that was left out has lost its token.
8. A volume keeps its files, unless the user has agreed to leave them.
9. A deploy that follows only a rename starts and stops nothing.

These limits are excused:

- After a restore, db may run on a machine that has missed a deploy which neither the backup nor the
  restoring machine knows, until a deploy succeeds.
- A restore ends the tokens that were issued after its backup. Until the next deploy, no deploy can
  wait for such a program, which stops a moment later. It does not learn of new nodes either, so
  the registry is out of its reach once all have been replaced.
- A *twin* is a copy with the name or the id of its original. It can take the place of a service
  that it has never seen alive, and nothing keeps it from running a worker.
- A machine without units is a new one after a rename, so the jobs for all machines run there again.

The oracle never reads the record, its copies or a confirmation.
"""

import re
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.unit.apps.deploy.host import Host, title_of
from tests.unit.apps.deploy.job_runs import JobRuns
from tests.unit.apps.deploy.outcomes import Violation, is_rollback
from tests.unit.apps.deploy.process import Process, Replica
from tests.unit.apps.deploy.supervised import MACHINES, SupervisedFleet, SupervisedHost
from tests.unit.apps.deploy.versioned_jobs import VersionedJobs

_REGISTRY = "registry"

_Run = tuple[str, str, str, int]
"""A job that must run only once: its name, its folder or version, a machine's serial or "", and the
number of deploys before it that may have been rollbacks or removals."""


class Command(NamedTuple):
    """One run of ``waypost deploy``."""

    folder: str
    machines: list[str]
    """The machines in --ssh, with the lead first."""
    homes: dict[str, str]
    """The machine of each program, or "all". A removal has none."""
    restart: str = ""
    """The program in --restart."""
    leaves: str = "db"
    """The programs in --leave-data."""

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
    excused: set[str]
    """The machines whose db the registry could not stop even then."""


class Oracle:
    """Raises ``Violation`` after the step in which a check fails."""

    def __init__(self, fleet: SupervisedFleet) -> None:
        self._fleet = fleet
        fleet.on_change = self._watch_data

        self._data_homes = set[str]()
        """The machines that the latest successful deploy or a later one has named for db."""
        self._absences = list[set[str]]()
        """The machines that have missed each deploy, or its end."""
        self._behind = set[str]()
        """The machines that have missed a deploy since their last successful one."""
        self._informed = set[str]()
        """The machines that know the latest deploy."""
        self._excused = set[str]()
        self._twins = set[str]()
        """The machines that may have taken the place of their originals."""
        self._stray_data = ""
        """A violation in the middle of a deploy, which is raised once the deploy has cleaned up."""

        self._accepted = set[Replica]()
        """The replicas that no deploy has had a reason to stop."""
        self._installed = set[Replica]()

        self._placed = set[tuple[str, str]]()
        """The machines and programs of the latest deploy, if it has succeeded."""
        self._may_lack_tokens = False
        self._was_restored = False
        self._uploads = set[tuple[str, str]]()
        """The machines and programs whose volume has got a file."""

        self._unrecognized = Counter[str]()
        """How often each machine was renamed while it had no units."""
        self._known_runs = {place: set[_Run]() for place in (_REGISTRY, *MACHINES)}
        """The successes that the registry and each machine with a node must know."""
        self._retreats = 0
        self._jobs = JobRuns()
        self._seeds = VersionedJobs(fleet.machines.values())
        for host in fleet.machines.values():
            host.on_start = self._note_start

    def before_deploy(self, command: Command) -> None:
        self._data_homes |= command.data_homes
        self._installed = self._replicas_on(command.machines)
        self._placed.clear()
        if command.restart == "seed":
            self._seeds.note_restart()
        self._uploads = {each for each in self._uploads if each[1] not in command.leaves.split()}

    def after_deploy(self, command: Command, *, has_succeeded: bool, is_interrupted: bool) -> None:
        self._check_data()

        connected = {host.name for host in self._fleet.connected}
        self._absences.append(set(MACHINES) - connected.intersection(command.machines))
        self._behind |= self._absences[-1]
        self._twins = {name for name in self._twins if self._fleet.machines[name].is_copy}
        self._note_informed(command, is_interrupted=is_interrupted)
        if has_succeeded:
            self._data_homes = command.data_homes
            self._behind = set(self._absences[-1])
            self._excused.clear()
            self._note_placed(command)
            self._check_placed()
            self._check_ended_tokens()
            self._check_volumes(command)
            self._check_restart(command)
            self._check_removal(command)

        self._check_runs(command, is_interrupted=is_interrupted)
        self._seeds.check()
        self._check_migration(command, has_succeeded=has_succeeded, is_interrupted=is_interrupted)
        if not is_interrupted:
            self._check_order()
        if not is_interrupted and "prepare" in self._fleet.registry.requests:
            self._check_leftovers(command)

        before = self._accepted
        if has_succeeded:
            self._accepted = self._replicas_on(command.machines)
        else:
            self._accepted = self._accepted_after_failure(command, is_interrupted=is_interrupted)
        self._check_stops(before & self._accepted)

    def check(self) -> None:
        """Check the machines between two steps."""
        self._fleet.settle()
        self._watch_data(is_settled=True)
        self._check_data()
        self._check_stops(self._accepted)

    def check_at_rest(self) -> None:
        """Check the machines once the programs have had time to register."""
        self.check()
        self._check_placed()

    def check_nothing_restarted(self) -> None:
        if changes := [event for event in self._fleet.events if event != "apply"]:
            raise Violation(f"A rename has caused {changes}.")

    # Restores and new machines

    def back_up(self) -> Memory:
        return Memory(len(self._absences), set(self._known_runs[_REGISTRY]), set(self._excused))

    def restore(self, memory: Memory, machine: str) -> None:
        """Note that a machine has restored one of the cluster's own backups."""
        self._was_restored = True
        self._may_lack_tokens |= memory.deploys < len(self._absences) or bool(memory.excused)
        self._known_runs[_REGISTRY] = set(memory.runs)

        is_foreign = _REGISTRY in memory.excused
        if not is_foreign:
            self._known_runs[_REGISTRY] |= self._known_runs[machine]
        if is_foreign or machine not in self._informed:
            self._excused |= self._behind & memory.excused.union(*self._absences[memory.deploys :])
            self._excused |= memory.excused & {_REGISTRY}
            self._uploads.clear()
            self._jobs.lose_record()

    def restore_foreign(self) -> None:
        self.restore(Memory(0, set(), {_REGISTRY, *MACHINES}), "")

    def forget_machine(self, name: str) -> None:
        """Note that a new machine takes the place of one."""
        self._accepted = {replica for replica in self._accepted if replica.machine != name}
        self._placed = {each for each in self._placed if each[0] != name}
        self._uploads = {each for each in self._uploads if each[0] != name}
        self._known_runs[name] = set()
        self._seeds.forget(self._fleet.machines[name])
        self._behind.add(name)
        for machines in self._data_homes, self._informed, self._excused, self._twins:
            machines.discard(name)

    def note_rename(self, host: SupervisedHost) -> None:
        if not host.booted:
            self._unrecognized[host.name] += 1
            self._seeds.forget(host)

    def note_twin(self, name: str, original: SupervisedHost) -> None:
        """Excuse a new twin, unless it is certain to see all programs of its original alive."""
        registered = self._fleet.registered if self._fleet.has_quorum else []
        processes = [
            each for each in original.processes if each.instance_id or each.program == "db"
        ]
        is_seen = all(each.instance_id and each in registered for each in processes)
        if not (is_seen and original.is_connected and original.running == original.booted):
            self._twins.add(name)

    def _note_informed(self, command: Command, *, is_interrupted: bool) -> None:
        hosts = [host for host in self._fleet.connected if host.has_node and host.has_process]
        witnesses = {host.name for host in hosts if host.name in command.machines}
        if is_interrupted:  # It may have ended before its first write.
            self._informed &= witnesses
        elif "write record" in self._fleet.registry.requests:
            self._informed = witnesses

    # A program with data runs only where it should.

    def _watch_data(self, *, is_settled: bool = False) -> None:
        if not self._fleet.has_quorum:
            return

        machines = list[str]()
        for host in self._fleet.connected:
            if host.name not in self._excused and host.name not in self._twins:
                databases = [each for each in host.working if each.program == "db"]
                machines += [host.name for each in databases if self._counts(each, is_settled)]

        if len(machines) > 1 or not self._data_homes.issuperset(machines):
            self._stray_data = f"db takes calls on {machines}. Named: {sorted(self._data_homes)}."

    def _counts(self, process: Process, is_settled: bool) -> bool:
        """Return False for a working db that cannot take calls, or is about to stop."""
        if process.host.is_copy and self._fleet.lacks_id(process):
            return False
        if self._was_restored and not process.has_valid_token:
            return is_settled and not self._is_stranded(process)
        return True

    def _is_stranded(self, process: Process) -> bool:
        """Return True if a restore has ended a program's token, and its nodes are gone since."""
        return self._was_restored and not (process.has_valid_token or process.reaches_registry)

    def _check_data(self) -> None:
        if self._stray_data:
            raise Violation(self._stray_data)

    # A successful deploy leaves its programs running, with their tokens and their files.

    def _note_placed(self, command: Command) -> None:
        self._may_lack_tokens = False
        for program, home in command.homes.items():
            if program not in ("migrate", "seed"):
                machines = [name for name in command.machines if home in (name, "all")]
                self._placed.update((machine, program) for machine in machines)

    def _check_placed(self) -> None:
        for machine, program in sorted(self._placed):
            host = self._fleet.machines[machine]
            fault = self._fault_of(host, program)
            if fault and host.is_connected and self._fleet.has_quorum:
                raise Violation(f"A placed program {fault}: {program} on {machine}.")

    def _fault_of(self, host: SupervisedHost, program: str) -> str:
        processes = [process for process in host.working if process.program == program]
        if len(processes) != 1:
            return f"runs {len(processes)} times"

        (process,) = processes
        if not process.has_valid_token:
            return "" if self._may_lack_tokens else "has no valid token"
        if not process.reaches_registry:
            return "knows no node"
        return "is not registered" if self._fleet.lacks_id(process) and not self._twins else ""

    def _check_ended_tokens(self) -> None:
        if self._was_restored:  # A backup brings back tokens of which no record knows.
            return

        for host in self._fleet.connected:
            for process in host.processes:
                if process.is_superseded and process.has_valid_token and not host.is_copy:
                    raise Violation(f"A stopped program has kept its token: {process.replica}.")

    def _check_volumes(self, command: Command) -> None:
        """Look for the file in each replica's volume, and write it if there was none yet."""
        for machine, unit in sorted(self._replicas_on(command.machines)):
            user = machine, Replica(machine, unit).program
            for mount in self._fleet.machines[machine].setting(unit, "BindPaths"):
                upload = Path(mount.partition(":")[0], "upload")
                if user in self._uploads and not upload.exists():
                    raise Violation(f"A volume has lost its files: {unit} on {machine}.")
                upload.touch()
                self._uploads.add(user)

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
        """Return the replicas that some machines would start at boot, except on a copy."""
        replicas = set[Replica]()
        for machine in machines:
            if self._fleet.machines[machine].is_copy:
                continue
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
            working = [each.replica for each in host.working if not self._is_stranded(each)]
            remains = host.remains
            if working or (remains and host.name in command.machines):
                raise Violation(f"A removal has left {working or remains} on {host.name}.")

    # A job runs when it must, and not again after a known success.

    def _note_start(self, host: Host, unit: str) -> None:
        self._seeds.note_start(host, unit)
        program, label = title_of(unit).split()
        if program == "migrate" and host.mode(unit) != "crash":
            self._jobs.note_run(label.partition(".")[0])

    def _check_migration(
        self, command: Command, *, has_succeeded: bool, is_interrupted: bool
    ) -> None:
        if command.is_removal or self._jobs.direction(command.folder) != "forward":
            self._retreats += 1

        if command.restart:
            self._jobs.after_restart(command.folder, command.restart, has_succeeded=has_succeeded)
        elif not command.is_removal:
            self._jobs.after_deploy(
                command.folder, has_succeeded=has_succeeded, may_be_accepted=is_interrupted
            )
        else:
            self._jobs.after_removal(has_succeeded=has_succeeded)

    def _check_runs(self, command: Command, *, is_interrupted: bool) -> None:
        # A success is lost if the registry was restored, and no machine that knows it takes part.
        hosts = self._fleet.machines
        places = [_REGISTRY, *(name for name in command.machines if hosts[name].has_node)]
        known = set[_Run]().union(*(self._known_runs[place] for place in places))

        events = "\n".join(self._fleet.events)
        for job, label, machine in re.findall(r"start (migrate|seed) (\S+) (\S+)", events):
            identity = f"{hosts[machine].serial} {self._unrecognized[machine]}"
            place = identity if command.homes[job] == "all" else ""
            run = job, label.partition(".")[0], place, self._retreats if job == "migrate" else 0
            repeats_none = self._jobs.direction(command.folder) in ("back", "nowhere")
            is_known = run in known or (repeats_none and any(run[:3] == old[:3] for old in known))
            if is_known and job != command.restart:
                raise Violation(f"A job has run again: {job} {label} on {machine}.")

            # A success is not known before the command has reported it.
            if any(line.startswith(f"{job} {label}: done") for line in self._fleet.output):
                self._known_runs[_REGISTRY].add(run)
                for host in self._fleet.connected:
                    if host.name in places and host.has_process:
                        self._known_runs[host.name].add(run)

        if not is_interrupted and "write record" in self._fleet.registry.requests:
            for place in places:
                self._known_runs[place] |= known
