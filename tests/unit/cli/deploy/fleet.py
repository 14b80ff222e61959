"""Machines whose systemd and registry are simulated, so that a test can interrupt any operation.

Everything else is real, from the release folder to the text of the units. A program behaves as the
file ``NAME.mode`` in its release folder says.
"""

import re
import subprocess
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import pytest

from waypost._cli import systemd_host
from waypost._cli.deploy import machine, survey, units
from waypost._cli.deploy.connection import Lost
from waypost._cli.deploy.machine import Machine
from waypost._cli.deploy.messages import Outcome, Verdict
from waypost._cli.deploy.release import Deploy
from waypost._client import machine_tokens
from waypost.errors import Rejected


class Killed(BaseException):
    """The command has been killed."""


class _PowerCut(BaseException):
    pass


class Host:
    """The disk and the running units of one machine."""

    def __init__(self, fleet: "Fleet", name: str) -> None:
        self.fleet, self.name, self.root = fleet, name, fleet.folder / name
        self.units = self.root / "etc/systemd/system"
        self.units.mkdir(parents=True)
        (self.root / "var/lib").mkdir(parents=True)
        self.states, self.users = dict[str, str](), dict[str, str]()
        self.is_on = True

    def setting(self, unit: str, key: str) -> list[str]:
        return " ".join(
            re.findall(rf"^{key}=(.*)", (self.units / unit).read_text(), re.MULTILINE)
        ).split()

    def mode(self, unit: str) -> str:
        folder = self.setting(unit, "WorkingDirectory")[0]
        program = self.setting(unit, "ExecStart")[-1]
        return file.read_text() if (file := Path(folder, f"{program}.mode")).exists() else ""

    @property
    def running(self) -> list[str]:
        """The replicas and the timers, as "PROGRAM LABEL"."""
        active = (unit for unit, state in self.states.items() if state == "active" and "@" in unit)
        return sorted(_title(each) for each in active if self.setting(each, "Type") != ["oneshot"])

    def boot(self) -> None:
        self.is_on, self.states = True, {}
        for link in self.units.glob("multi-user.target.wants/*"):
            if (self.units / link.name).exists():
                self._start(link.name)

    def systemctl(self, action: str, *words: str) -> str:
        names = words[words.index("--") + 1 :] if "--" in words else ()
        if action == "show":
            return "\n\n".join(map(self._properties, names))
        for unit in names:
            if action == "start":
                self._start(unit)
            elif action == "stop":
                self._stop(unit)
        return ""

    def _properties(self, unit: str) -> str:
        load = "loaded" if (self.units / unit).exists() else "not-found"
        state = self.states.get(unit, "inactive")
        return f"LoadState={load}\nActiveState={state}\nResult=\nExecMainCode=1\nExecMainStatus=3"

    def _start(self, unit: str) -> None:
        if unit.endswith(".target"):
            for each in self.setting(unit, "Wants"):
                self._start(each)
        elif self.states.get(unit) != "active":
            for each in self.setting(unit, "Conflicts"):
                self._stop(each)
            self.states[unit] = "active"
            self.fleet.started_s[_title(unit)] = self.fleet.now_s
            self.fleet.events.append(f"start {_title(unit)} {self.name}")
            if unit.endswith(".service"):
                files = [each.partition(":")[0] for each in self.setting(unit, "BindReadOnlyPaths")]
                files += [self.setting(unit, "LoadCredential")[0].partition(":")[2]]
                assert all(Path(each).exists() for each in files)
                if self.mode(unit) == "crash":
                    self.states[unit] = "failed"
                    for each in self.setting(unit, "OnFailure"):
                        self._start(each)
            self.fleet.check_databases()

    def _stop(self, unit: str) -> None:
        if unit.endswith(".target"):
            for each in self.setting(unit, "Wants"):
                self._stop(each)
        elif self.states.pop(unit, "") == "active":
            assert (self.units / unit).exists(), "Without its file, a unit cannot drain."
            self.fleet.events.append(f"stop {_title(unit)} {self.name}")


def _title(unit: str) -> str:
    return "{} {}".format(*re.findall(r"shop-(\w+)@(\w+)-", unit)[0])


class _Registry:
    """Judges a version by its mode."""

    def __init__(self, fleet: "Fleet") -> None:
        self._fleet = fleet

    async def check(self, rejected: dict[str, list[str]], _plain: object) -> list[str]:
        if any(rejected.values()):
            raise Rejected("It was rejected before.")
        return []

    async def count_nodes(self) -> int:
        return self._fleet.nodes

    def version_key(self) -> str:
        return "key"

    async def prepare(self, canaries: Collection[str]) -> None:
        self._fleet.canaries = list(canaries)

    async def verdict(self, name: str, version: str, _ids: Sequence[str]) -> Verdict:
        modes = {
            host.mode(unit)
            for host in self._fleet.hosts.values()
            for unit in host.states
            if unit.startswith(f"shop-{name}@{version}")
        }
        if "faulty" in modes:
            return Verdict("rejected", "Its calls fail.")
        if "unhealthy" in modes or self._fleet.now_s < self._fleet.healthy_s:
            return Verdict("unhealthy", "Its check fails.")
        return Verdict("accepted", loopback="127.0.0.1" if "loopback" in modes else "")

    async def abort(self, *_: object, **__: object) -> None:
        pass

    forget_attempt = abort

    async def withdraw(self, kept: Collection[str]) -> None:
        self._fleet.events.append(f"withdraw all but {', '.join(kept)}")

    async def finish(self, _versions: object) -> Outcome:
        self._fleet.events.append("apply")
        return Outcome()


class _Connection:
    """Calls a machine as ``connection`` does, and notices its power cut."""

    def __init__(self, host: Host) -> None:
        self._host, self._machine = host, Machine(host.name, host.root)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: object) -> Any:
            self._host.fleet.before_request()
            self._host.fleet.current = self._host
            with suppress(_PowerCut):
                if self._host.is_on:
                    return getattr(self._machine, method)(*arguments)
            raise Lost(f"{self._host.name}: The connection has ended.")

        return call


class Fleet:
    """Some machines, which share their release folders.

    Attributes:
        healthy_s: The time before which no instance is healthy.
        kill_at: The number of the request before which the command is killed.
        cut_at: The number of the operation before which its machine loses its power.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, names: str = "m1 m2") -> None:
        self.folder, self.hosts = folder, dict[str, Host]()
        self.hosts.update({name: Host(self, name) for name in names.split()})
        self.current = self.hosts["m1"]
        self.events, self.output, self.canaries = list[str](), list[str](), list[str]()
        self.counts, self.now_s = Counter[str](), 0.0
        self.kill_at = self.cut_at = -1
        self.started_s = dict[str, float]()
        self.nodes, self.healthy_s = 1, 0.0

        async def obtain_token(*_: str) -> str:
            return "token"

        replaced: dict[object, dict[str, Callable[..., object]]] = {
            systemd_host: {
                "require_systemd": lambda: None,
                "run": self._run,
                "write_file": self._write_file,
                "comment_of": self._comment_of,
                "ensure_user": lambda name, text, _: self.current.users.setdefault(name, text),
                "journal_lines": lambda *_: ["Traceback"],
            },
            survey: {"_require_readable": lambda _: None},
            machine: {"DeployRegistry": lambda *_: _Registry(self)},
            Machine: {
                "_take_lock": lambda _: None,
                "_check_access": lambda _: self.current.name == "m1",
            },
            machine_tokens: {"obtain_token": obtain_token, "renewed": obtain_token},
        }
        for owner, functions in replaced.items():
            for name, function in functions.items():
                monkeypatch.setattr(owner, name, function)

    def release(self, name: str, text: str, env: str = "", **modes: str) -> None:
        (folder := self.folder / "srv" / name).mkdir(parents=True, exist_ok=True)
        files = {f"{program}.mode": mode for program, mode in modes.items()}
        files |= {"services.toml": f'source = "shop"\n{text}', **({".env": env} if env else {})}
        for file, content in files.items():
            (folder / file).write_text(content)

    def deploy(self, name: str, hosts: str = "", *, is_dry: bool = False, leaves: str = "") -> bool:
        """Run the command. Afterward, each machine that has power sees the end of its input."""
        self.events, self.output, self.counts = [], [], Counter()
        connections = [_Connection(self.hosts[each]) for each in hosts.split() or self.hosts]
        try:
            run = Deploy(
                cast("list[Machine]", connections),
                str(self.folder / "srv" / name),
                self,
                is_dry=is_dry,
                leaves_data=leaves.split(),
                timeout_s=120,
                clock=lambda: self.now_s,
                sleep=self._sleep,
            )
            return run.describe() is None if is_dry else run.run()
        except (Killed, Lost):
            return False
        finally:
            self.kill_at, counts = -1, self.counts.copy()
            for each in connections:
                with suppress(Lost):
                    each.withdraw()
            self.cut_at, self.counts = -1, counts

    @property
    def running(self) -> dict[str, list[str]]:
        return {name: host.running for name, host in self.hosts.items()}

    def accepted(self, host: Host) -> list[str]:
        marks = (units.mark_in(each.read_text()) for each in host.units.glob("*.target"))
        booted = (
            units.booted_units(f"shop-{e.program}", e.accepted) for e in marks if e and e.accepted
        )
        return sorted(_title(unit) for each in booted for unit in each)

    def check_databases(self) -> None:
        running = [each for host in self.hosts.values() for each in host.running]
        assert sum(each.startswith("db ") for each in running) <= 1, self.events

    def before_request(self) -> None:
        self.counts["requests"] += 1
        if self.counts["requests"] == self.kill_at:
            raise Killed

    def result(self, program: str, version: str, result: str, why: str = "") -> None:
        self.output.append(f"{program} {version.rpartition('-')[0]}: {result}. {why}".strip())

    def progress(self, text: str) -> None:
        self.output.append(text)

    note = warning = progress

    def _comment_of(self, name: str) -> str | None:
        return self.current.users.get(name)

    def _sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def _before_operation(self) -> None:
        self.counts["operations"] += 1
        if self.counts["operations"] == self.cut_at:
            self.current.is_on, self.current.states = False, {}
            raise _PowerCut

    def _run(
        self, program: str, *words: str, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        if words[0] != "show":
            self._before_operation()
        text = self.current.systemctl(*words) if program == "systemctl" else ""
        return subprocess.CompletedProcess(words, 0, text, "")

    def _write_file(self, path: Path, text: str, *_: object) -> None:
        self._before_operation()
        path.write_text(text)
