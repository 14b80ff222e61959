"""Seeded histories of deploys with ``--from``, in which the secret changes and any step may fail.

The checks use what the programs got at their starts, and never the record or a machine's marks:

1. Without ``--env-file``, no program gets an earlier secret than it has had. The secrets count up.
2. After a successful deploy with the file, every program has its secret.
3. The checks of ``job_runs``, ``versioned_jobs`` and ``rollback_targets``.
4. A refused deploy changes no program, and no successful one replaces a split version unasked.
5. A deploy succeeds unless it has a cause to fail, and a rollback never asks for the file.
"""

import os
import random
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import SLOW_S, Host, title_of
from tests.unit.apps.deploy.job_runs import JobRuns
from tests.unit.apps.deploy.outcomes import Violation
from tests.unit.apps.deploy.rollback_targets import Attempt, Kind, Result, RollbackTargets
from tests.unit.apps.deploy.tables import database, job, service, worker
from tests.unit.apps.deploy.team import Team
from tests.unit.apps.deploy.versioned_jobs import VersionedJobs
from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls
from waypost.errors import WaypostError

_STEPS = 10
_SECRET = {"env.SECRET": "$SECRET"}
_TABLES = (
    'build = "make"\n',
    database(),
    job("migrate", calls=["db"], **_SECRET),
    service("api", "all", after=["migrate"], **_SECRET),
    worker("mail", calls=["api"], **_SECRET),
)
_FAULTS = (
    *("build", "crash", "crash", "faulty", "kill", "cut", "cut", "registry", "end", "lost"),
    *("full disk", "filling disk", "filling disk", "unhealthy db", "late crash"),
)
_INTERRUPTIONS = "kill", "cut", "registry", "cancel"
_REGISTRY_OPERATIONS = "write record", "prepare", "verdict", "apply"
_OPERATIONS = 70
"""About the number of operations, and of requests, in a deploy."""
_NO_TARGET = re.compile(
    r"change nothing|No release|No deploy|not deployed|already run from|not there"
)
"""Matches the refusal of a rollback or a restart that has no release to work on."""


class ShippedHistory:
    """One history, which depends only on its seed. It has the attributes of ``History``."""

    def __init__(self, seed: int, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._random = random.Random(seed)
        self._fleet = Fleet(folder, monkeypatch)
        monkeypatch.setattr(os, "fsync", lambda _: None)  # A simulated power cut loses no write.
        self._fleet.registry.forgives = True
        self._fleet.m2.grants = "api", "seed"
        self._team = Team(self._fleet, monkeypatch)
        self._fleet.registry.traffic = self._calls_of
        self.situations = set[str]()
        self._jobs = JobRuns()
        self._seeds = VersionedJobs(self._fleet.hosts.values())
        self._targets = RollbackTargets(self.situations)
        self.log = list[str]()
        self.deploys = 0
        for host in self._fleet.hosts.values():
            host.on_start = self._note_start

        self._codes = {"c1": 1}
        """The version of seed in each code."""
        self._broken = dict[str, str]()
        """The service whose calls fail while the api of some code runs."""
        self._code = "c1"
        self._names = list[str]()
        """The releases that ``--to`` can name."""
        self._past = set[str]()
        """The releases that have run, which the record remembers even after a removal."""
        self._secret = 1
        self._may_ask = True
        """Whether the latest deploy with the file has not succeeded on all machines."""
        self._faults = dict[str, str]()
        """The mode of some programs' new versions."""
        self._secrets = dict[tuple[str, str], int]()
        """The secret that each machine's program had before this deploy."""
        self._given = list[tuple[tuple[str, str], int]]()
        """The programs that this deploy has started, with their secrets."""
        self._started = set[str]()
        """The code of the services and workers that this deploy has started."""
        self._installed = set[str]()

    def run(self) -> None:
        """Raise ``Violation`` if a check fails. The exception has the log as a note."""
        weights = {
            self._ship: 5,
            self._change_secret: 3,
            self._roll_back: 3,
            self._restart: 1.5,
            self._remove: 0.6,
            self._split: 1,
            self._reboot: 1,
            self._ship_and_repair: 1.2,
            self._ship_to_full_disk: 0.8,
            self._cancel_during_job: 0.8,
            self._cure: 0.5,
        }
        try:
            self._deploy(has_file=True, fault="")
            for step in self._random.choices(list(weights), list(weights.values()), k=_STEPS):
                step()
                self._seeds.check()
                self._fleet.now_s += 60

            self._add_code()
            self._deploy(has_file=True, fault="", skips_canaries=True)
        except Exception as error:
            error.add_note("\n".join(self.log))
            raise

    # The steps

    def _ship(self) -> None:
        self._choose_code()
        self._deploy(skips_canaries=self._chance(0.2))

    def _change_secret(self) -> None:
        self._secret += 1
        if self._chance(0.5):
            self._choose_code()
        self._deploy(has_file=True)

    def _choose_code(self) -> None:
        if self._chance(0.5):
            self._add_code(is_broken=self._chance(0.2), has_new_seed=self._chance(0.5))

        codes = list(self._codes)
        self._code = codes[-1] if self._chance(0.8) else self._random.choice(codes)

    def _add_code(self, *, is_broken: bool = False, has_new_seed: bool = False) -> None:
        self._code = f"c{len(self._codes) + 1}"
        self._codes[self._code] = max(self._codes.values()) + has_new_seed
        if is_broken:
            self._broken[self._code] = self._random.choice(["api", "api", "db"])
            self.log.append(f"{self._code} breaks the calls of {self._broken[self._code]}")

    def _cure(self) -> None:
        self.log.append("the calls of every release work from now on")
        self._broken.clear()

    def _roll_back(self) -> None:
        if self._names and self._chance(0.5):
            self._deploy(rollback=True, to=self._random.choice(self._names))
        else:
            self._deploy(rollback=True)

    def _restart(self) -> None:
        program = self._random.choice(["migrate", "migrate", "seed", "api", "mail"])
        if program == "migrate":
            self.log.append("an earlier dump of the database is restored")
        if program == "seed":
            self._seeds.note_restart()
        self._deploy(restarted=[program])

    def _remove(self) -> None:
        self._deploy(is_removal=True)
        self.log.append("the database is emptied")
        self._deploy(has_file=self._chance(0.8))

    def _split(self) -> None:
        if versions := self._versions_of_api():
            self._fleet.registry.shares["api"] = {min(versions): 100}
            self.log.append(f"api is split, with all calls for {min(versions)}")

    def _reboot(self) -> None:
        for host in self._random.sample(self._hosts, self._random.randint(1, 2)):
            self._boot(host)

    def _boot(self, host: Host) -> None:
        self.log.append(f"{host.name} boots")
        shutil.rmtree(host.lock_file.parent, ignore_errors=True)  # /run is in memory.
        self._fleet.current = host
        host.boot()

    # The steps with several commands, which few random steps would repeat

    def _ship_and_repair(self) -> None:
        """Let one or two releases fail at the end, mostly deploy a good one, and roll back."""
        for _ in range(self._random.choice([1, 1, 2])):
            fault = self._random.choice(["", "", "after check", "late crash", "unhealthy db"])
            self._add_code(is_broken=fault in ("", "after check"))
            self._deploy(has_file=self._may_ask, fault=fault or None)
            if self._chance(0.2):
                self._random.choice([self._reboot, self._restart, self._deploy])()

        if self._chance(0.7):
            self._add_code()
            self._deploy(has_file=self._may_ask, fault="")
        for _ in range(self._random.choice([1, 1, 2])):
            self._deploy(rollback=True)

    def _ship_to_full_disk(self) -> None:
        self._add_code(has_new_seed=self._chance(0.5))
        self._deploy(fault=self._random.choice(["full disk", "full disk", "filling disk"]))
        if self._chance(0.4):
            self._reboot()
        self._deploy(rollback=True, fault="full disk" if self._chance(0.2) else "")

    def _cancel_during_job(self) -> None:
        """Cancel a deploy while seed runs, reboot, and come back to that version of seed."""
        self._add_code(has_new_seed=True)
        code = self._code
        self._deploy(has_file=self._may_ask, fault="cancel")

        ending = self._random.choice(["succeeds"] * 3 + ["succeeds on a full disk", "loses power"])
        self.log.append(f"seed exits with 0, and {ending}")
        if ending == "succeeds on a full disk":
            self._fleet.full_disks.update(self._fleet.hosts)
        if ending == "loses power":
            self._seeds.before_storing = Host.cut_power

        was_running = any("activating" in host.states.values() for host in self._hosts)
        self._fleet.sleep(SLOW_S)
        self._seeds.before_storing = lambda _: None
        self._fleet.full_disks.clear()
        for host in self._hosts:
            self._boot(host)
        if was_running:
            self.situations.add(f"reboot after a canceled job that {ending}")

        if self._chance(0.4):
            self._random.choice([self._ship, self._roll_back, self._change_secret, self._remove])()
        self._code = code
        self._deploy(has_file=self._may_ask)

    # One deploy

    def _deploy(self, *, has_file: bool = False, fault: str | None = None, **flags: Any) -> None:
        """Run a command. A ``fault`` of None leaves it to chance whether one strikes, and which."""
        fleet = self._fleet
        seed = job("seed", "all", version=str(self._codes[self._code]), **_SECRET)
        self._team.write(self._code, "".join((*_TABLES, seed)))
        self._installed = {unit for host in fleet.hosts.values() for unit in _accepted_on(host)}
        self._given = []
        self._started = set[str]()
        split = set(fleet.registry.shares.get("api", ())) & self._versions_of_api()

        if fault is None:
            fault = self._random.choice(_FAULTS) if self._chance(0.6 if has_file else 0.3) else ""
        details = self._arrange(fault) if fault else ""
        hosts = " ".join(name for name, host in fleet.hosts.items() if host.is_on)
        env = f"SECRET={self._secret}" if has_file else None
        self.log.append(f"deploy {self._code} on {hosts}, file {env}, {flags} {details}")

        refusal = ""
        has_succeeded = False
        try:
            has_succeeded = self._team.deploy(env, hosts, **flags)
        except WaypostError as error:
            refusal = error.message
            fleet.note(f"Error: {refusal}")
        finally:
            self.log += [f"    {line}" for line in (", ".join(fleet.events), *fleet.output)]
        self.deploys += 1

        is_accepted = has_succeeded or any(": not healthy." in line for line in fleet.output)
        has_fault = bool(fault) or (is_accepted and self._running_code() in self._broken)
        is_refused = bool(refusal and not has_fault)

        if not (has_succeeded or has_fault):
            self._check_refusal(refusal, flags, has_file=has_file)
        self._seeds.check()
        result = "success" if has_succeeded else self._kind_of_failure(fault)
        self._check_target(flags, result, has_fault=has_fault, is_refused=is_refused)
        if has_succeeded:
            self._check_split(split, flags)
        self._check_secrets(has_file=has_file, has_succeeded=has_succeeded)
        self._check_jobs(flags, has_succeeded=has_succeeded, is_refused=is_refused)

        if has_file or flags.get("is_removal"):
            self._may_ask = not (has_file and has_succeeded and hosts == "m1 m2")
        if has_succeeded and flags.get("is_removal"):
            self._secrets.clear()
            self._names.clear()
        elif is_accepted:
            self._names.append(self._running_release())
        self._past.add(self._running_release())
        if "split" in refusal:
            self.log.append("the split is ended")
            fleet.registry.shares.clear()
        self._repair()

    def _arrange(self, fault: str) -> str:
        """Arrange a fault for the next command, and describe it."""
        fleet = self._fleet
        distance = self._random.randint(1, _OPERATIONS)
        match fault:
            case "build":
                self._team.fails_on = self._random.choice(list(fleet.hosts))
            case "crash":
                self._faults = {self._random.choice(["migrate", "api", "mail"]): "crash"}
                return f"{self._faults}"
            case "faulty":
                self._faults = {"api": "faulty"}
            case "kill":
                fleet.kill_at = 2 * distance
                return f"kill at {fleet.kill_at}"
            case "cut":
                fleet.cut = self._random.choice([Host.cut_power, Host.kill_process])
                fleet.cut_at = distance
                return f"{fleet.cut.__name__} at {distance}"
            case "registry":
                fleet.registry.failing = {self._random.choice(_REGISTRY_OPERATIONS)}
                return f"no {fleet.registry.failing}"
            case "end":  # The release is recorded, but the exit code is 5.
                fleet.registry.unenforced = "A caller has no certificate."
            case "full disk":
                return self._fill_disks()
            case "filling disk":
                fleet.fill_at = distance
                return f"a disk is full from {distance}"
            case "unhealthy db":
                fleet.m1.modes["db 7"] = "unhealthy"
                fleet.now_s += 60  # It no longer counts as starting.
            case "late crash":
                self._faults = {"api": "late crash"}
            case "after check":
                strike = self._random.choice([fleet.kill, self._fill_disks])
                fleet.after["not healthy"] = strike
                return f"{strike.__name__} after the final check"
            case "cancel":
                host = self._random.choice(self._hosts)
                title = f"seed {self._codes[self._code]}"
                host.modes[title] = "slow"
                fleet.after[f"start {title} {host.name}"] = fleet.kill
                return f"cancel while seed runs on {host.name}"
            case _:
                fleet.m2.cut_power()
        return fault

    def _fill_disks(self) -> str:
        fleet = self._fleet
        fleet.full_disks = set(self._random.choice(["m1", "m2", "m1 m2"]).split())
        if "m1" in fleet.full_disks and self._chance(0.5):  # It has the only node.
            fleet.registry.failing = {"write record", "prepare", "apply"}
        return f"full disk on {sorted(fleet.full_disks)}, no {sorted(fleet.registry.failing)}"

    def _repair(self) -> None:
        self._faults = {}
        self._team.fails_on = ""
        self._fleet.registry.failing = set()
        self._fleet.registry.unenforced = ""
        self._fleet.full_disks.clear()
        self._fleet.fill_at = -1
        self._fleet.after.clear()
        for host in self._hosts:
            host.modes.clear()
            if not host.is_on:
                self._boot(host)

    def _calls_of(self, service: str) -> RecentCalls:
        """Report only the calls that fail, so that no deploy waits for the others."""
        versions = set[str]()
        for host in self._hosts:
            active = [unit for unit, state in host.states.items() if state == "active"]
            apis = [unit for unit in active if unit.startswith("shop-api@")]
            victims = {unit: self._broken.get(_code_of(host, unit)) for unit in apis}
            if service == "api":
                versions.update(_version_of(unit) for unit in apis if victims[unit] == "api")
            elif service in victims.values():
                versions.update(_version_of(unit) for unit in active if "-db@" in unit)

        rows = [VersionCalls(version, 0, calls=22, failed=22) for version in sorted(versions)]
        return RecentCalls(bool(rows), rows)

    def _note_start(self, host: Host, unit: str) -> None:
        title = title_of(unit)
        program = title.split()[0]
        self._seeds.note_start(host, unit)
        if program in ("api", "mail") and unit not in self._installed:
            self._started.add(_code_of(host, unit))

        if unit not in self._installed and program in self._faults:
            host.modes[title] = self._faults[program]
            return

        if program != "db" and unit not in self._installed:
            self._given.append(((host.name, program), _secret_of(host, unit)))
        if program == "migrate":
            self._jobs.note_run(_code_of(host, unit))

    # The checks

    def _check_refusal(self, refusal: str, flags: dict[str, Any], *, has_file: bool) -> None:
        if not refusal:
            raise Violation("A deploy has failed without a cause.")
        if self._fleet.events:
            raise Violation(f"A refused deploy has caused {self._fleet.events}.")

        if "--env-file" in refusal and self._may_ask and not has_file:
            is_missed = "missed a change" in refusal
            if flags.get("rollback") and not is_missed:
                raise Violation(f"A rollback has asked for the file: {refusal}")
        elif "split" in refusal:
            is_forward = not (flags.get("rollback") or flags.get("skips_canaries"))
            if not (is_forward and self._fleet.registry.shares.get("api")):
                raise Violation(f"A split was no reason to refuse: {refusal}")
        elif not (flags.keys() - {"skips_canaries"} and _NO_TARGET.search(refusal)):
            raise Violation(f"A deploy was refused without a cause: {refusal}")

    def _kind_of_failure(self, fault: str) -> Result:
        unhealthy = [line for line in self._fleet.output if ": not healthy." in line]
        if fault == "unhealthy db" and {line.split()[0] for line in unhealthy} == {"db"}:
            return "unhealthy db"
        if unhealthy:
            return "failed check"
        if fault in _INTERRUPTIONS:
            return "interruption"
        return "full disk" if self._fleet.full_disks else "failure"

    def _check_target(
        self, flags: dict[str, Any], result: Result, *, has_fault: bool, is_refused: bool
    ) -> None:
        running = self._running_code()
        kind = _kind_of(flags)
        is_checked = result in ("success", "failed check", "unhealthy db")
        if kind == "deploy":
            is_reached = running == self._code
        elif kind == "rollback --to":
            is_reached = flags["to"] == self._running_release()
        else:
            is_reached = kind == "restart" or running in self._started

        attempt = Attempt(
            kind,
            result,
            release=running if is_checked or (is_reached and not is_refused) else "",
            may_pass=self._broken.get(running) != "api",  # db is excused if it already fails.
            started=self._started,
            running=running,
            has_fault=has_fault,
            breaks_db=self._broken.get(running) == "db",
        )
        self._targets.after_command(attempt)

    def _check_split(self, before: set[str], flags: dict[str, Any]) -> None:
        if flags.get("is_removal"):
            return

        running = self._versions_of_api()
        after = set(self._fleet.registry.shares.get("api", ()))
        if after - running:
            raise Violation(f"A split sends calls to a version that is gone: {after}.")
        if before and flags.get("restarted") and not after:
            raise Violation("A restart has ended a split.")

        # A deploy of earlier code is a rollback too.
        is_new = self._running_release() not in self._past
        if before - running and is_new and not any(flags.values()):
            raise Violation(f"A split version was replaced: {before}.")

    def _check_secrets(self, *, has_file: bool, has_succeeded: bool) -> None:
        accepted = {
            (host.name, title_of(unit).split()[0]): _secret_of(host, unit)
            for host in self._fleet.hosts.values()
            for unit in _accepted_on(host)
            if not title_of(unit).startswith("db")
        }
        for place, secret in *self._given, *accepted.items():
            if not has_file and secret < self._secrets.get(place, 0):
                raise Violation(f"A variable has gone back: {place} has {secret}.")
            is_reached = self._fleet.hosts[place[0]].is_on
            if has_file and has_succeeded and is_reached and secret != self._secret:
                raise Violation(f"A new variable has not arrived: {place} has {secret}.")
        self._secrets |= accepted

    def _check_jobs(self, flags: dict[str, Any], *, has_succeeded: bool, is_refused: bool) -> None:
        if is_refused:
            return
        if flags.get("is_removal"):
            self._jobs.after_removal(has_succeeded=has_succeeded)
            return

        code = self._code
        if flags.get("rollback") or flags.get("restarted"):
            code = self._running_code()
        if not code:
            return

        if programs := flags.get("restarted"):
            self._jobs.after_restart(code, programs[0], has_succeeded=has_succeeded)
        else:
            may_be_accepted = code == self._running_code()
            self._jobs.after_deploy(
                code, has_succeeded=has_succeeded, may_be_accepted=may_be_accepted
            )

    def _running_release(self) -> str:
        """Return the release of mail, which is the last program that a forward deploy replaces."""
        titles = [title.split() for title in self._fleet.m1.booted]
        return next((label.partition(".")[0] for name, label in titles if name == "mail"), "")

    def _running_code(self) -> str:
        name = self._running_release()
        return name and (self._fleet.m1.root / "releases/shop" / name / "code").read_text()

    def _versions_of_api(self) -> set[str]:
        hosts = [host for host in self._fleet.hosts.values() if host.is_on]
        units = " ".join(unit for host in hosts for unit in _accepted_on(host))
        return set(re.findall(r"shop-api@(\S+)-\d+\.service", units))

    @property
    def _hosts(self) -> list[Host]:
        return list(self._fleet.hosts.values())

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability


def _kind_of(flags: dict[str, Any]) -> Kind:
    if flags.get("rollback"):
        return "rollback --to" if flags.get("to") else "rollback"
    if flags.get("restarted"):
        return "restart"
    return "removal" if flags.get("is_removal") else "deploy"


def _version_of(unit: str) -> str:
    return unit.partition("@")[2].rpartition("-")[0]


def _code_of(host: Host, unit: str) -> str:
    """Return the code in a unit's release, which is at the unit's path only during a request."""
    folder = Path(host.setting(unit, "WorkingDirectory")[0])
    own = host.root / "releases/shop" / folder.name
    return ((own if own.exists() else folder) / "code").read_text()


def _accepted_on(host: Host) -> list[str]:
    """Return the replicas that a machine would start at boot."""
    targets = "".join(path.read_text() for path in host.units.glob("*.target"))
    return re.findall(r"^Wants=(.*)", targets, re.MULTILINE)


def _secret_of(host: Host, unit: str) -> int:
    """Return the secret in the file that a unit shows to its program as ``.env``."""
    (file,) = re.findall(r"(/\S+\.env):", (host.units / unit).read_text())
    return int(re.findall(r"SECRET=\W*(\d+)", Path(file).read_text())[0])
