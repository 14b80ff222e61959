"""Seeded histories of deploys with ``--from``, in which the secret changes and any step may fail.

The checks use what the programs got at their starts, and never the record or a machine's marks:

1. Without ``--env-file``, no program gets an earlier secret than it has had. The secrets count up.
2. After a successful deploy with the file, every program has its secret.
3. The checks of ``job_runs``.
4. A refused deploy changes no program, and no successful one replaces a split version unasked.
5. A deploy succeeds unless it has a cause to fail, and a rollback never asks for the file.
"""

import os
import random
import re
from pathlib import Path
from typing import Any

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host, title_of
from tests.unit.apps.deploy.job_runs import JobRuns
from tests.unit.apps.deploy.outcomes import Violation
from tests.unit.apps.deploy.tables import database, job, service, worker
from tests.unit.apps.deploy.team import Team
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
        self._team = Team(self._fleet, monkeypatch)
        self._jobs = JobRuns()
        self.log = list[str]()
        self.deploys = 0
        for host in self._fleet.hosts.values():
            host.on_start = self._note_start

        self._codes = ["c1"]
        self._code = "c1"
        self._names = list[str]()
        """The releases that ``--to`` can name."""
        self._secret = 1
        self._may_ask = True
        """Whether the latest deploy with the file has not succeeded on all machines."""
        self._faults = dict[str, str]()
        """The mode of some programs' new versions."""
        self._secrets = dict[tuple[str, str], int]()
        """The secret that each machine's program had before this deploy."""
        self._given = list[tuple[tuple[str, str], int]]()
        """The programs that this deploy has started, with their secrets."""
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
        }
        try:
            self._deploy(has_file=True, may_fail=False)
            for step in self._random.choices(list(weights), list(weights.values()), k=_STEPS):
                step()
                self._fleet.now_s += 60

            self._code = "last"
            self._deploy(has_file=True, may_fail=False, skips_canaries=True)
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
            self._codes.append(f"c{len(self._codes) + 1}")
        self._code = self._codes[-1] if self._chance(0.8) else self._random.choice(self._codes)

    def _roll_back(self) -> None:
        if self._names and self._chance(0.5):
            self._deploy(rollback=True, to=self._random.choice(self._names))
        else:
            self._deploy(rollback=True)

    def _restart(self) -> None:
        program = self._random.choice(["migrate", "migrate", "api", "mail"])
        if program == "migrate":
            self.log.append("an earlier dump of the database is restored")
        self._deploy(restarted=[program])

    def _remove(self) -> None:
        self._deploy(is_removal=True)
        self.log.append("the database is emptied")
        self._deploy(has_file=self._chance(0.8))

    def _split(self) -> None:
        if versions := self._versions_of_api():
            self._fleet.registry.shares["api"] = {min(versions): 100}
            self.log.append(f"api is split, with all calls for {min(versions)}")

    # One deploy

    def _deploy(self, *, has_file: bool = False, may_fail: bool = True, **flags: Any) -> None:
        fleet = self._fleet
        self._team.write(self._code, "".join(_TABLES))
        self._installed = {unit for host in fleet.hosts.values() for unit in _accepted_on(host)}
        self._given = []
        split = set(fleet.registry.shares.get("api", ())) & self._versions_of_api()

        fault = self._arrange_fault() if may_fail and self._chance(0.6 if has_file else 0.3) else ""
        hosts = " ".join(name for name, host in fleet.hosts.items() if host.is_on)
        env = f"SECRET={self._secret}" if has_file else None
        self.log.append(f"deploy {self._code} on {hosts}, file {env}, {flags} {fault}")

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

        if not (has_succeeded or fault):
            self._check_refusal(refusal, flags, has_file=has_file)
        if has_succeeded:
            self._check_split(split, flags)
        self._check_secrets(has_file=has_file, has_succeeded=has_succeeded)
        self._check_jobs(flags, has_succeeded=has_succeeded, is_refused=bool(refusal and not fault))

        if has_file or flags.get("is_removal"):
            self._may_ask = not (has_file and has_succeeded and hosts == "m1 m2")
        if has_succeeded and flags.get("is_removal"):
            self._secrets.clear()
            self._names.clear()
        elif has_succeeded:
            self._names.append(self._running_release())
        if "split" in refusal:
            self.log.append("the split is ended")
            fleet.registry.shares.clear()
        self._repair()

    def _arrange_fault(self) -> str:
        fleet = self._fleet
        distance = self._random.randint(1, _OPERATIONS)
        fault = self._random.choice(
            ["build", "crash", "crash", "faulty", "kill", "cut", "cut", "registry", "end", "lost"]
        )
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
            case _:
                fleet.m2.cut_power()
        return fault

    def _repair(self) -> None:
        self._faults = {}
        self._team.fails_on = ""
        self._fleet.registry.failing = set()
        self._fleet.registry.unenforced = ""
        for host in self._fleet.hosts.values():
            host.modes.clear()
            if not host.is_on:
                host.boot()

    def _note_start(self, host: Host, unit: str) -> None:
        title = title_of(unit)
        program = title.split()[0]
        if unit not in self._installed and program in self._faults:
            host.modes[title] = self._faults[program]
            return

        if program != "db" and unit not in self._installed:
            self._given.append(((host.name, program), _secret_of(host, unit)))
        if program == "migrate":
            (folder,) = host.setting(unit, "WorkingDirectory")
            self._jobs.note_run(Path(folder, "code").read_text())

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
        is_new = self._running_release() not in self._names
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

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability


def _accepted_on(host: Host) -> list[str]:
    """Return the replicas that a machine would start at boot."""
    targets = "".join(path.read_text() for path in host.units.glob("*.target"))
    return re.findall(r"^Wants=(.*)", targets, re.MULTILINE)


def _secret_of(host: Host, unit: str) -> int:
    """Return the secret in the file that a unit shows to its program as ``.env``."""
    (file,) = re.findall(r"(/\S+\.env):", (host.units / unit).read_text())
    return int(re.findall(r"SECRET=\W*(\d+)", Path(file).read_text())[0])
