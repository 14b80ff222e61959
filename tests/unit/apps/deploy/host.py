"""One simulated machine, with the parts of systemd that ``waypost deploy`` uses."""

import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from waypost._apps.deploy.messages import ActiveRun

if TYPE_CHECKING:
    from tests.unit.apps.deploy.fleet import Fleet

SLOW_S = 25.0
"""How long a unit in the mode "slow" or "queued" takes to become active, and one in the
mode "slow stop" to stop."""
LATE_S = 9.0
"""How long a unit in the mode "late crash" stays up."""
_ENDINGS = {
    "crash": ("failed", "Result=exit-code\nExecMainCode=1\nExecMainStatus=3"),
    "code 64": ("failed", "Result=exit-code\nExecMainCode=1\nExecMainStatus=64"),
    "code 76": ("failed", "Result=exit-code\nExecMainCode=1\nExecMainStatus=76"),
    "code 124": ("failed", "Result=exit-code\nExecMainCode=1\nExecMainStatus=124"),
    "oom": ("failed", "Result=oom-kill\nExecMainCode=2\nExecMainStatus=9"),
    "signal": ("failed", "Result=signal\nExecMainCode=2\nExecMainStatus=9"),
    "core dump": ("failed", "Result=core-dump\nExecMainCode=3\nExecMainStatus=11"),
    "stubborn": ("active", "Result=timeout\nExecMainCode=2\nExecMainStatus=9"),
    "quit": ("inactive", "Result=success\nExecMainCode=0\nExecMainStatus=0"),
}
"""The state and the properties of a unit in each mode that ends it at once."""
_UNIT = re.compile(r"shop(?:\.\w+)?-(\w+)@(.+)-[0-9a-f]{6}-(\d+)\.")


def title_of(unit: str) -> str:
    """Return "PROGRAM LABEL" for a replica or a timer."""
    program, label, _ = _UNIT.findall(unit)[0]
    return f"{program} {label}"


class Host:
    """The disk and the running units of one machine.

    Attributes:
        modes: The behavior of "PROGRAM LABEL" or "PROGRAM LABEL REPLICA" on this machine only.
        loaded: The unit files as of the latest reload, or else of their first use.
        permissions: The mode and the group with which each file was written, by name.
        operations: The commands and the writes of the latest deploy.
        failing: The beginnings of the commands that fail.
        has_process: Whether the process that serves the latest deploy is still alive.
        on_survey: A function that gives this machine another copy of the release.
        on_start: The function to call with this machine and a unit whose program starts.
        on_success: The same for a job that has exited with 0, before its unit stores that.
        grants: The programs that the machine may run, or None for an admin.
        token_file: The mode and the owner of /etc/waypost.token, or None if it does not exist.
    """

    def __init__(self, fleet: Fleet, name: str, *, has_node: bool) -> None:
        self.fleet = fleet
        self.name = name
        self.host_name = name
        self.root = fleet.folder / name
        self.units = self.root / "etc/systemd/system"
        self.private = self.root / "var/lib/waypost-deploy/shop"
        self.lock_file = self.root / "run/waypost-deploy/shop.lock"
        self.units.mkdir(parents=True)
        (self.root / "var/lib").mkdir(parents=True)
        self.set_id(name)

        self.is_on = True
        self.is_reachable = True
        self.has_process = True
        self.has_systemd = True
        self.states = dict[str, str]()
        self.modes = dict[str, str]()
        self.loaded = dict[str, str]()
        self.users = dict[str, tuple[str, str]]()
        self._owners = dict[int, str]()
        self.permissions = dict[str, tuple[int, str | None]]()
        self.operations = list[str]()
        self.failing = list[str]()
        self.busy_ports = set[int]()
        self.on_survey: Callable[[], object] = lambda: None
        self.on_start: Callable[[Host, str], object] = lambda *_: None
        self.on_success: Callable[[Host, str], object] = lambda *_: None
        self.restarts = dict[str, int]()
        self._started_s = dict[str, float]()
        self._changes = dict[str, tuple[float, str]]()

        self.has_node = has_node
        self.grants: tuple[str, ...] | None = (
            None if has_node else ("api", "db", "mail", "migrate", "report", "web")
        )
        self.token_file: tuple[int, int] | None = (0o600, 0)

    @property
    def running(self) -> list[str]:
        """The active replicas and timers, as "PROGRAM LABEL"."""
        active = [unit for unit, state in self.states.items() if state == "active"]
        return sorted(title_of(unit) for unit in active if not self._is_job(unit))

    @property
    def alive(self) -> tuple[str, ...]:
        """The programs that renew their leases."""
        units = [unit for unit, state in self.states.items() if state == "active"]
        services = [unit for unit in units if unit.endswith(".service") and not self._is_job(unit)]
        return tuple(sorted({title_of(unit).split()[0] for unit in services}))

    @property
    def contenders(self) -> list[tuple[str, ActiveRun]]:
        """The processes that hold a singleton's lock or wait for it, each with its program."""
        contenders = list[tuple[str, ActiveRun]]()
        for unit, state in self.states.items():
            if state in ("active", "activating", "deactivating") and self.is_singleton(unit):
                version = unit.partition("@")[2].rpartition("-")[0]
                run = ActiveRun(f"{unit} {self._started_s[unit]}", self.name, version)
                contenders.append((title_of(unit).split()[0], run))
        return contenders

    def is_singleton(self, unit: str) -> bool:
        return unit.endswith(".service") and '"is_singleton":true' in self.loaded.get(unit, "")

    def activate(self, run: ActiveRun) -> None:
        """Start a singleton worker's program, now that its process has the lock."""
        unit = run.id.split()[0]
        if not self._is_job(unit):
            self._behave(unit)
            self.fleet.record(f"activate {title_of(unit)} {self.name}")
            self._start_rivals_if_failed(unit)

    @property
    def booted(self) -> list[str]:
        """The replicas and the timers that the targets on the disk list."""
        targets = "".join(path.read_text() for path in self.units.glob("*.target"))
        return sorted(map(title_of, re.findall(r"^Wants=(.*)", targets, re.MULTILINE)))

    @property
    def files(self) -> list[str]:
        """The names of the units and of the private files, without the hashes in versions."""
        paths = [*self.units.rglob(f"{self.private.name}-*"), *self.private.glob("*")]
        paths += self.private.glob("runs/*")
        return sorted(self.fleet.plain(path.name) for path in paths if path.name != "runs")

    @property
    def remains(self) -> set[str]:
        """The files that a removal must delete. ``waypost logs`` still needs the owners."""
        files = {name for name in self.files if not name.endswith(".owner")}
        for file in self.private.glob("runs/*.succeeded"):
            if '"job_key":"version ' in file.read_text():  # It must never run again.
                files.discard(self.fleet.plain(file.name))
        return files - {"format", "key", "manifests", "record.json", "volume-users"}

    def text(self, pattern: str) -> str:
        """Return the text of the only unit that matches a pattern."""
        (path,) = self.units.glob(pattern)
        return self.fleet.plain(path.read_text())

    def values(self, pattern: str, key: str) -> list[str]:
        """Return the words of a setting in the only unit that matches a pattern."""
        return _words_of(self.text(pattern), key)

    def setting(self, unit: str, key: str) -> list[str]:
        """Return the words of a setting in a unit that systemd has loaded."""
        return _words_of(self.loaded[unit], key)

    def mode(self, unit: str) -> str:
        program, label, number = _UNIT.findall(unit)[0]
        folder = self.setting(unit, "WorkingDirectory")[0]
        mode = self.fleet.modes.get((folder, program), "")
        mode = self.modes.get(f"{program} {label}", mode)
        return self.modes.get(f"{program} {label} {number}", mode)

    def owner_of(self, path: Path) -> str:
        return self._owners.get(path.stat().st_ino, "root") if path.exists() else ""

    def set_id(self, text: str) -> None:
        (self.root / "etc/machine-id").write_text(f"{text}\n")

    def become_copy_of(self, other: Host) -> None:
        """Take another machine's disk, but keep the own name and id. Boot it afterward."""
        own_id = (self.root / "etc/machine-id").read_text()
        self.cut_power()
        shutil.rmtree(self.root)
        shutil.copytree(other.root, self.root, symlinks=True)
        (self.root / "etc/machine-id").write_text(own_id)
        self.users = dict(other.users)

        for file in *self.units.glob("shop*"), *self.root.glob("var/lib/waypost-deploy/*/*.unit"):
            file.write_text(file.read_text().replace(str(other.root), str(self.root)))

    def disconnect(self) -> None:
        self.is_reachable = False

    def kill_process(self) -> None:
        """Kill the deploy's process here, which cleans nothing up. Its trials keep running."""
        self.has_process = False

    def cut_power(self) -> None:
        self.is_on = False
        self.states.clear()
        self._changes.clear()

    def boot(self) -> None:
        self.cut_power()
        self.is_on = True
        self._reload()

        for link in self.units.glob("multi-user.target.wants/*"):
            if link.name in self.loaded:
                self.start(link.name)

    def erase(self) -> None:
        """Become a new machine with the same name and the same token file."""
        shutil.rmtree(self.root)
        self.units.mkdir(parents=True)
        (self.root / "var/lib").mkdir(parents=True)
        self.set_id(f"{self.name} after {self.fleet.now_s} s")
        self.users.clear()
        self._owners.clear()
        self.boot()

    def advance(self) -> None:
        """Let the units change whose time has come."""
        for unit, (due_s, state) in list(self._changes.items()):
            if self.fleet.now_s < due_s:
                continue

            if state == "inactive":
                self.stop(unit)
            else:
                self.states[unit] = state
                del self._changes[unit]
                self._finish_job(unit)

    def run(self, program: str, *words: str) -> tuple[int, str]:
        """Run a command, and return its exit code and its output."""
        command = " ".join((program, *words))
        if command.startswith(tuple(self.failing)):
            return 1, ""
        if program in ("cp", "chmod", "rm"):
            return subprocess.run([program, *words], check=False).returncode, ""
        if program == "chown":
            self._owners[Path(words[-1]).stat().st_ino] = words[-2].removesuffix(":")
        if program != "systemctl":
            return 0, ""

        action = words[0]
        if action == "daemon-reload":
            self._reload()
            return 0, ""

        names = words[words.index("--") + 1 :]
        assert names, f"{command} needs a unit."
        if names == ("waypost-neighbors.service",):
            self._run_guard(is_running=action == "restart")
            return 0, ""
        for unit in names:  # systemd reads the file of a unit that it does not know yet.
            if unit not in self.loaded and (self.units / unit).exists():
                self.loaded[unit] = (self.units / unit).read_text()

        if action == "show":
            return 0, "\n\n".join(map(self._properties, names))
        if action == "reset-failed":
            return self._reset_failed(names), ""

        stop = self._begin_stop if "--no-block" in words else self.stop
        actions = {"start": self.start, "stop": stop, "try-restart": self._try_restart}
        for unit in names:
            actions[action](unit)
        return 0, ""

    def start(self, unit: str) -> None:
        assert self.loaded[unit] == (self.units / unit).read_text(), "systemd needs a reload."
        if unit.endswith(".target"):
            for wanted in self.setting(unit, "Wants"):
                self.start(wanted)
            return
        if self.states.get(unit) in ("active", "activating", "queued"):
            return

        for rival in self.setting(unit, "Conflicts"):
            self.stop(rival)
        self.states[unit] = "active"
        self._started_s[unit] = self.fleet.now_s
        if unit.endswith(".service"):
            self._execute(unit)
        self.fleet.record(f"start {title_of(unit)} {self.name}")
        self._start_rivals_if_failed(unit)

    def _start_rivals_if_failed(self, unit: str) -> None:
        if self.states.get(unit) == "failed":
            for rival in self.setting(unit, "OnFailure"):
                self.start(rival)

    def stop(self, unit: str) -> None:
        if unit.endswith(".target"):
            parts = [part for part in self.loaded if unit in self.setting(part, "PartOf")]
            for part in parts:
                self._begin_stop(part)
        elif self.states.get(unit, "failed") != "failed":
            assert (self.units / unit).exists(), "Without its file, a unit cannot drain."
            if self.states[unit] == "deactivating":  # The command blocks until the unit has ended.
                self.fleet.now_s = max(self.fleet.now_s, self._changes[unit][0])

            del self.states[unit]
            if unit.endswith(".service") and self.mode(unit) == "stubborn":
                self.states[unit] = "failed"
            self._changes.pop(unit, None)
            self.fleet.record(f"stop {title_of(unit)} {self.name}")

    def _run_guard(self, *, is_running: bool) -> None:
        loaded = self.root / "run/waypost-neighbors/loaded"
        loaded.parent.mkdir(parents=True, exist_ok=True)
        loaded.unlink(missing_ok=True)
        if is_running and "nft" not in self.failing:
            loaded.touch()

    def _begin_stop(self, unit: str) -> None:
        state = self.states.get(unit)
        if state == "active" and unit.endswith(".service") and self.mode(unit) == "slow stop":
            self.states[unit] = "deactivating"
            self._changes[unit] = (self.fleet.now_s + SLOW_S, "inactive")
        elif state != "deactivating":
            self.stop(unit)

    def _execute(self, unit: str) -> None:
        files = [bind.partition(":")[0] for bind in self.setting(unit, "BindReadOnlyPaths")]
        files.append(self.setting(unit, "LoadCredential")[0].partition(":")[2])
        assert all(Path(file).exists() for file in files)
        self.on_start(self, unit)
        if self._is_job(unit) or not self.is_singleton(unit):  # A standby runs nothing.
            self._behave(unit)

    def _behave(self, unit: str) -> None:
        mode = self.mode(unit)
        if mode in _ENDINGS:
            self.states[unit] = _ENDINGS[mode][0]
        elif mode in ("slow", "queued"):
            self.states[unit] = "activating" if mode == "slow" else "queued"
            self._changes[unit] = (self.fleet.now_s + SLOW_S, "active")
        elif mode == "hung":
            self.states[unit] = "activating"
        elif mode == "late crash":
            self._changes[unit] = (self.fleet.now_s + LATE_S, "failed")
        self._finish_job(unit)

    def _finish_job(self, unit: str) -> None:
        """If a job has just succeeded, rename the file that its unit names."""
        if self.states.get(unit) != "active" or not self._is_job(unit):
            return

        self.on_success(self, unit)
        command = self.setting(unit, "ExecStartPost")
        if command and self.is_on and Path(command[1]).exists():
            Path(command[1]).replace(command[2])

    def _try_restart(self, unit: str) -> None:
        if self.states.get(unit) == "active":
            self.stop(unit)
            self.start(unit)

    def _reset_failed(self, names: tuple[str, ...]) -> int:
        """Return 1 if a unit has not failed, because systemd has unloaded such a unit."""
        failed = [unit for unit in names if self.states.get(unit) == "failed"]
        for unit in failed:
            del self.states[unit]
        return int(len(failed) < len(names))

    def _properties(self, unit: str) -> str:
        load = "loaded" if (self.units / unit).exists() else "not-found"
        state = self.states.get(unit, "inactive")
        if state == "queued":
            return f"LoadState={load}\nActiveState=inactive\nJob=7"

        mode = self.mode(unit) if unit in self.states and unit.endswith(".service") else "quit"
        _, ending = _ENDINGS.get(mode, _ENDINGS["crash"])
        lines = [f"LoadState={load}", f"ActiveState={state}", "Job="]
        if unit.endswith(".service"):
            started_us = round(self._started_s.get(unit, 0) * 1e6)
            lines += ending, f"ExecMainStartTimestampMonotonic={started_us}"
            lines.append(f"NRestarts={self.restarts.get(title_of(unit), 0)}")
        else:
            lines.append("Result=success")
        return "\n".join(lines)

    def _reload(self) -> None:
        files = filter(Path.is_file, self.units.glob("shop[-.]*"))
        self.loaded = {path.name: path.read_text() for path in files}

    def _is_job(self, unit: str) -> bool:
        return "\nType=oneshot\n" in self.loaded[unit]


def _words_of(text: str, key: str) -> list[str]:
    return " ".join(re.findall(rf"\n{key}=(.*)", text)).split()
