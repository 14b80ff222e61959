"""Seeded histories of deploys, restarts, removals and accidents on three simulated machines.

``accidents`` has the steps between the deploys, and ``oracle`` has the checks. Each history ends
with a clean deploy, which must succeed and converge.

    python -m tests.unit.apps.deploy.histories --seconds 60  # prints each failing seed
    python -m tests.unit.apps.deploy.histories --seed 7      # prints one history

With ``--from``, both commands run ``shipped_histories`` instead.
"""

import argparse
import itertools
import random
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.unit.apps.deploy import disabled_rules
from tests.unit.apps.deploy.accidents import Accidents
from tests.unit.apps.deploy.host import SLOW_S, Host
from tests.unit.apps.deploy.oracle import Command, Oracle
from tests.unit.apps.deploy.outcomes import Violation
from tests.unit.apps.deploy.shipped_histories import ShippedHistory
from tests.unit.apps.deploy.supervised import MACHINES, SupervisedFleet
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost._apps.file.variables import env_file_name
from waypost.errors import WaypostError

_STEPS = 18
"""The length of a history. About half of its steps are deploys."""
_STEP_S = 60.0
"""The time between two steps, in which the leases of a lost machine expire."""
_MACHINE_OPERATIONS = 35
"""About the number of operations, and of requests, that each machine adds to a deploy."""
_ACCEPTANCE_OPERATIONS = 12
"""About the number of operations, and of requests, from a program's start to the next program."""
_TIMEOUT_S = 20.0
"""The value of --timeout, in which a restarted worker can show that it stays up."""
_FAULTS = "kill", "power cut", "power cut", "process killed", "process killed", "no quorum"
_WRONG_FOLDER = re.compile("not the current release|without --restart|never been deployed")
"""Matches the refusal of a restart or a removal, as after an interruption or a restore."""


class _Release(NamedTuple):
    homes: dict[str, str]
    """The machine of each program, or "all"."""
    db_version: int
    spool: str
    """The volume of mail."""
    seed_version: int = 1


class History:
    """One history, which depends only on its seed.

    Attributes:
        log: The steps so far, with the events and the output of each deploy.
        deploys: The number of deploys so far.
        situations: The rare situations that it has reached.
    """

    def __init__(self, seed: int, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._random = random.Random(seed)
        self._fleet = SupervisedFleet(folder, monkeypatch, self._random.choice(["", "staging"]))
        self._fleet.is_eager = self._chance(0.5)
        self._oracle = Oracle(self._fleet)
        self.log = list[str]()
        self.deploys = 0
        self.situations = set[str]()
        self._accidents = Accidents(self._fleet, self._oracle, self._random, self.log)
        self._is_db_worker = self._chance(0.3)

        homes = {"db": self._random.choice(MACHINES), "migrate": "m1", "api": "all"}
        extra = self._random.choice(["mail", "mail", "report", "seed"])
        homes[extra] = "all" if extra == "seed" else "m3"
        if self._chance(0.5):  # Only web calls api, so ads is released together with both.
            homes |= {"web": "all", "ads": self._random.choice(MACHINES)}
        self._releases = {"r1": _Release(homes, db_version=1, spool="spool")}
        self._folder = "r1"
        self._current = ""
        """The folder of the latest successful deploy."""
        self._secret = 0

    def run(self) -> None:
        """Raise ``Violation`` if a check fails. The exception has the log as a note."""
        weights = {
            self._deploy_at_random: 10,
            self._restart: 2,
            self._remove: 1,
            self._rename_and_deploy: 0.5,
            **self._accidents.weights,
        }
        try:
            self._accidents.back_up()
            self._deploy_cleanly()
            self._take(self._random.choices(list(weights), list(weights.values()), k=_STEPS))
            if self._chance(0.4):
                self._take(self._recovery())
            self._converge()

            if self._chance(0.5):
                self._take(self._outage())
                self._converge()
        except Exception as error:
            error.add_note("\n".join(self.log))
            raise

    def _take(self, steps: Iterable[Callable[[], None]]) -> None:
        for step in steps:
            step()
            self._oracle.check()
            self._fleet.now_s += _STEP_S
            self._oracle.check_at_rest()

            if self._chance(0.7):
                self._accidents.regain_quorum()

    def _recovery(self) -> Iterator[Callable[[], None]]:
        """Yield an upgrade that is undone, with its data. Few random steps would repeat it."""
        earlier = self._current
        self._add_release()
        upgrade = self._folder
        yield self._converge

        if self._chance(0.3):
            yield self._remove
        else:
            self._folder = earlier
            yield self._deploy_again
        self.log.append("the database is emptied, or an earlier dump is restored")
        if self._chance(0.3):
            jobs = sorted(self._releases[self._current].homes.keys() & {"migrate", "seed"})
            yield lambda: self._restart(jobs)

        weights = self._accidents.weights
        yield from self._random.choices(list(weights), list(weights.values()), k=3)
        self._folder = upgrade

    def _outage(self) -> Iterator[Callable[[], None]]:
        """Yield a deploy that is canceled while seed runs, and what may come before its retry."""
        earlier = self._current
        self._add_release()
        upgrade = self._folder
        release = self._releases[upgrade]
        self._releases[upgrade] = release._replace(
            homes=release.homes | {"seed": "all"}, seed_version=release.seed_version + 1
        )
        yield self._cancel_during_job
        yield self._accidents.reboot_all

        weights = {self._deploy_to_full_disk: 8, self._remove: 2, **self._accidents.weights}
        for step in self._random.choices(list(weights), list(weights.values()), k=2):
            self._folder = self._random.choice([earlier, upgrade])
            yield step
        self._folder = upgrade

    # Deploys

    def _cancel_during_job(self) -> None:
        command = self._command_for(self._choose_machines(), move_chance=0)
        host = self._fleet.machines[self._random.choice(command.machines)]
        title = f"seed {self._releases[self._folder].seed_version}"
        host.modes[title] = "slow"
        self._fleet.after[f"start {title} {host.name}"] = self._fleet.kill

        self.log.append(f"the next deploy is canceled while seed runs on {host.name}")
        self._deploy(command, {}, may_be_interrupted=False)
        if "activating" in host.states.values():
            self.situations.add("reboot after a canceled job that succeeds")

        self._fleet.sleep(SLOW_S)
        host.modes.clear()

    def _deploy_to_full_disk(self) -> None:
        command = self._command_for(self._choose_machines(), move_chance=0)
        self._fleet.fill_at = self._random.randint(1, _MACHINE_OPERATIONS * len(command.machines))

        self.log.append(f"a disk is full from operation {self._fleet.fill_at} of the next deploy")
        self._deploy(command, {}, may_be_interrupted=False)

    def _deploy_again(self) -> None:
        command = self._command_for(self._choose_machines(), move_chance=0)
        self._deploy(command, {}, may_be_interrupted=self._chance(0.3))

    def _deploy_at_random(self) -> None:
        if self._chance(0.2):
            self._secret += 1

        modes = dict[str, str]()
        if self._chance(0.45):
            self._add_release()
            if self._chance(0.3):
                program = self._random.choice(["db", "migrate", "api"])
                modes[program] = "faulty" if program == "api" else "crash"
            elif "ads" in self._releases[self._folder].homes and self._chance(0.3):
                modes[self._random.choice(["ads", "web"])] = self._random.choice(
                    ["faulty", "crash"]
                )
        elif self._chance(0.6):
            self._folder = self._random.choice(list(self._releases))

        command = self._command_for(self._choose_machines(), move_chance=0.4)
        self._deploy(command, modes, may_be_interrupted=True)

        for name in command.machines:
            if not self._fleet.machines[name].is_on and self._chance(0.6):
                self._accidents.bring_back(name)

    def _add_release(self) -> None:
        latest = self._releases[self._folder]
        db_version = latest.db_version + self._chance(0.3)
        spool = f"{latest.spool}/new" if self._chance(0.3) else latest.spool

        self._folder = f"r{len(self._releases) + 1}"
        self._releases[self._folder] = latest._replace(
            homes=dict(latest.homes), db_version=db_version, spool=spool
        )

    def _restart(self, jobs: Sequence[str] = ()) -> None:
        self._folder = self._current
        command = self._command_for(self._choose_machines(), move_chance=0)

        programs = [name for name in command.homes if name not in ("migrate", "report", "seed")]
        command = command._replace(restart=self._random.choice(jobs or programs))
        self._deploy(command, {}, may_be_interrupted=True)

    def _remove(self) -> None:
        self._folder = self._current
        command = Command(self._folder, self._choose_machines(), homes={})
        self._deploy(command, {}, may_be_interrupted=True)

    def _rename_and_deploy(self) -> None:
        self._converge()
        self._accidents.rename_machine()
        self._deploy_cleanly()
        self._oracle.check_nothing_restarted()

    def _choose_machines(self) -> list[str]:
        nodes = [name for name, host in self._fleet.machines.items() if host.has_node]
        if not any(host.has_node for host in self._fleet.connected):
            self._accidents.bring_back(self._random.choice(nodes))

        # The user tends to avoid a machine on which the latest deploy has died.
        hosts = self._fleet.connected
        trusted = [host for host in hosts if host.has_process or self._chance(0.3)]
        names = [host.name for host in (trusted if any(h.has_node for h in trusted) else hosts)]
        lead = self._random.choice([name for name in names if name in nodes])

        others = [name for name in names if name != lead and self._chance(0.75)]
        return [lead, *others]

    def _choose_fault(self, command: Command) -> str:
        """Arrange the interruption of the next deploy, if any, and describe it."""
        fault = self._random.choice(_FAULTS)
        if self._chance(0.4):
            return ""

        if self._chance(0.5) or command.is_removal or command.restart:
            distance = self._random.randint(1, _MACHINE_OPERATIONS * len(command.machines))
            self._interrupt(fault, distance)
            return f"{fault} at {distance}"

        # Few random points would fall between a start, its acceptance and the record's write.
        version = self._releases[command.folder].db_version
        program, label = ("migrate", command.folder) if self._chance(0.3) else ("db", version)
        home = command.homes[program]
        event = f"start {program} {label} {home}"

        if fault == "process killed" and self._chance(0.6):
            self._fleet.after[event] = self._fleet.machines[home].kill_process
            return f"{fault} after '{event}'"

        distance = self._random.randint(1, _ACCEPTANCE_OPERATIONS)
        self._fleet.after[event] = lambda: self._interrupt(fault, distance)
        return f"{fault} at {distance} after '{event}'"

    def _interrupt(self, fault: str, distance: int) -> None:
        """Let a fault strike after some further operations or requests."""
        fleet = self._fleet
        if fault in ("power cut", "process killed"):
            fleet.cut = Host.cut_power if fault == "power cut" else Host.kill_process
            fleet.cut_at = fleet.counts["operations"] + distance
        elif fault == "kill":
            fleet.kill_at = fleet.counts["requests"] + distance
        else:
            fleet.lose_quorum_at = fleet.counts["requests"] + distance

    def _command_for(self, machines: list[str], move_chance: float) -> Command:
        """Edit the current folder's file, so that it names only some machines."""
        homes = self._releases[self._folder].homes
        for program, home in homes.items():
            if home != "all" and (home not in machines or self._chance(move_chance)):
                homes[program] = self._random.choice(machines)
        return Command(self._folder, machines, dict(homes))

    def _deploy(self, command: Command, modes: dict[str, str], *, may_be_interrupted: bool) -> None:
        fleet = self._fleet
        self._accidents.prepare_twins(command.machines)
        is_urgent = self._chance(0.2)
        slow_programs = [name for name in ("api", "ads", "web") if self._chance(0.3)]
        slow_modes = ["slow stop"] if is_urgent else ["slow stop", "canary", "canary"]
        all_modes = {name: self._random.choice(slow_modes) for name in slow_programs} | modes
        folder = fleet.release(command.folder, self._file_text(), **all_modes)
        (folder / env_file_name(fleet.namespace)).write_text(f"SECRET={self._secret}\n")

        without = self._accidents.names_left_out(command.machines)
        is_forgetful = bool(without) and self._chance(0.3)
        if is_forgetful:
            without.clear()
        if self._is_asked_about_volume(command, without):
            command = command._replace(leaves="db mail")

        fleet.counts.clear()  # A fault's distance counts from the beginning of this deploy.
        fault = self._choose_fault(command) if may_be_interrupted else ""
        self.log.append(
            f"deploy {command} without {without}, secret {self._secret}, "
            f"now {is_urgent}, {all_modes} {fault}"
        )

        has_succeeded = False
        is_refused = False
        self._oracle.before_deploy(command)
        try:
            has_succeeded = fleet.deploy(
                command.folder,
                " ".join(command.machines),
                namespace=fleet.namespace,
                leaves=command.leaves,
                without=" ".join(without),
                now=is_urgent,
                restart=command.restart,
                remove=command.is_removal,
                timeout_s=_TIMEOUT_S,
            )
        except WaypostError as error:
            fleet.note(f"Error: {error.message}")
            is_refused = bool(_WRONG_FOLDER.search(error.message))
        finally:
            self.log += [f"    {line}" for line in (", ".join(fleet.events), *fleet.output)]

        hosts = [fleet.machines[name] for name in command.machines]
        are_connected = all(host.is_connected and host.has_process for host in hosts)
        is_interrupted = fleet.is_killed or not (are_connected and fleet.has_quorum)
        if fleet.full_disks and not has_succeeded:
            is_interrupted = True
            self.situations.add("full disk")

        fleet.full_disks.clear()
        fleet.fill_at = -1
        fleet.modes.clear()
        fleet.after.clear()
        fleet.lose_quorum_at = -1
        fleet.is_killed = False
        self.deploys += 1

        fleet.settle()
        self._oracle.after_deploy(
            command,
            has_succeeded=has_succeeded,
            is_interrupted=is_interrupted and not has_succeeded,
        )
        if has_succeeded:
            self._current = command.folder

        has_cause = is_interrupted or is_forgetful or is_refused or bool(modes)
        if not (has_succeeded or has_cause):
            raise Violation("A deploy has failed without a cause.")

    def _is_asked_about_volume(self, command: Command, without: list[str]) -> bool:
        """Return True if a dry run says that mail would leave its files."""
        if "mail" not in self._releases[command.folder].homes:
            return False

        try:
            self._fleet.deploy(
                command.folder,
                " ".join(command.machines),
                namespace=self._fleet.namespace,
                is_dry=True,
                leaves=command.leaves,
                without=" ".join(without),
                remove=command.is_removal,
            )
        except WaypostError as error:
            return "--leave-data mail" in error.message
        return False

    def _file_text(self) -> str:
        release = self._releases[self._folder]
        names = {name: host.host_name for name, host in self._fleet.machines.items()}
        homes = {program: names.get(home, "all") for program, home in release.homes.items()}
        secret = {"env.SECRET": "${SECRET}"}

        text = database(homes["db"], str(release.db_version))
        calls = ["db"]
        if self._is_db_worker:
            text = worker("db", homes["db"], data=True, version=str(release.db_version))
            calls = []

        text += job("migrate", homes["migrate"], calls=calls, **secret)
        text += service("api", "all", calls=calls, after=["migrate"], **secret)
        if "ads" in homes:
            text += service("web", "all", calls=["api"])
            text += service("ads", homes["ads"])
        if "mail" in homes:
            text += worker("mail", homes["mail"], volumes=[release.spool])
        if "report" in homes:
            text += timer("report", homes["report"])
        if "seed" in homes:
            text += job("seed", "all", version=str(release.seed_version), **secret)
        return text

    def _deploy_cleanly(self) -> Command:
        machines = sorted(MACHINES, key=lambda name: not self._fleet.machines[name].has_node)
        command = self._command_for(machines, move_chance=0)
        self._deploy(command, {}, may_be_interrupted=False)
        self._oracle.check()
        return command

    def _converge(self) -> None:
        self._accidents.regain_quorum()
        for name, host in self._fleet.machines.items():
            if not host.is_connected:
                self._accidents.bring_back(name)

        command = self._deploy_cleanly()
        for name, host in self._fleet.machines.items():
            expected = self._titles_on(name, command)
            running = [re.sub(r"\.restart\d+", "", title) for title in host.running]
            if host.running != host.booted or running != expected:
                raise Violation(f"{name} runs {host.running}, and not {expected}.")

    def _titles_on(self, machine: str, command: Command) -> list[str]:
        titles = list[str]()
        for program, home in command.homes.items():
            label = self._releases[command.folder].db_version if program == "db" else command.folder
            if home in (machine, "all") and program not in ("migrate", "seed"):
                titles.append(f"{program} {label}")
        return sorted(titles)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability


def main() -> int:
    parser = argparse.ArgumentParser(description="Search for a history that fails a check.")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seconds", type=float, default=0, help="how long to try further seeds")
    parser.add_argument("--without", metavar="RULE", help="a function in disabled_rules")
    parser.add_argument("--from", dest="ships", action="store_true", help="deploy with --from")
    options = parser.parse_args()
    kind = ShippedHistory if options.ships else History

    deadline_s = time.monotonic() + options.seconds
    deploys = 0
    failures = 0
    for seed in itertools.count(options.seed):
        with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as monkeypatch:
            if options.without:
                getattr(disabled_rules, options.without)(monkeypatch)
            history = kind(seed, Path(folder).resolve(), monkeypatch)
            try:
                history.run()
            except (AssertionError, WaypostError) as error:
                failures += 1
                print(f"Seed {seed}: {error}", flush=True)

        deploys += history.deploys
        if not options.seconds:
            print("\n".join(history.log))
            print(f"Situations: {sorted(history.situations)}")
        if time.monotonic() >= deadline_s:
            print(f"{seed - options.seed + 1} histories, {deploys} deploys, {failures} failures")
            break
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
