"""Machines whose systemd and registry are simulated, so that a test can interrupt any operation.

Everything else is real, from the release folder to the text of the units. Only this module knows
how the command is built, so that the tests depend on nothing but its behavior.
"""

import errno
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.unit.apps.deploy.host import Host
from waypost._apps.deploy import systemctl, systemd_host
from waypost._apps.deploy.connection import Lost
from waypost._apps.deploy.messages import ActiveRun, Outcome, Verdict
from waypost._apps.deploy.on_machine import (
    accepted_programs,
    installation,
    locks,
    machine,
    survey,
    timers,
)
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.deploy.planning.context import Clock
from waypost._apps.deploy.planning.coordinator import Deploy
from waypost._apps.deploy.planning.options import DeployOptions, intent_of
from waypost._apps.deploy.planning.preparation import prepare_deploy
from waypost._apps.file import program_checks
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
)
from waypost._base.protocol.native.diagnostics import RecentCalls
from waypost._base.protocol.versioned import require_version
from waypost._base.protocol.versions import NEWEST
from waypost._client import machine_tokens
from waypost.errors import Rejected, Unauthenticated, Unavailable

CANARY_STEP_S = 6.0
"""The duration of each of the two steps of a canary."""


def _daily_times(schedule: str, after_s: float, count: int) -> list[int]:
    """Stand in for systemd with a schedule such as "03:00". Any other one never elapses."""
    if not re.fullmatch(r"\d\d:00", schedule):
        return []
    first_s = int(after_s + (int(schedule[:2]) * 3600 - after_s) % 86400)
    return list(range(first_s, first_s + count * 86400, 86400))


class _Killed(BaseException):
    """The command has been killed."""


class _Cut(BaseException):
    """The machine has lost its power, or the deploy's process, in the middle of a request."""


class Registry:
    """Records its requests, and judges each instance by the mode of its unit.

    Attributes:
        requests: The arguments of the latest deploy's requests, by operation.
        failing: The operations that raise an error.
        healthy_s: The time before which no instance is healthy.
        tokens: The valid token of each program on each machine.
        record: The application's record.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.requests = dict[str, list[Any]]()
        self.failing = set[str]()
        self.nodes = 1
        self.version = NEWEST
        self.is_full = False
        self.key = "key"
        self.address = "a1"
        self.healthy_s = 0.0
        self.interrupted = set[str]()
        """The services whose canary an earlier deploy has left running."""
        self.forgives = False
        self.refuses_machines = False
        self.warnings: tuple[str, ...] = ()
        self.unenforced = ""
        self.enforced = set[str]()
        self.callers = dict[str, list[str]]()
        """The programs of other applications that call each service."""
        self.traffic: Callable[[str], RecentCalls | None] = lambda _: RecentCalls(False, [])
        """Returns the latest calls of a service."""
        self.shares = dict[str, dict[str, float]]()
        """The split of each service that has one."""
        self.tokens = dict[tuple[str, str], str]()
        self.record: ApplicationRecord | None = None
        self.holders = dict[str, ActiveRun]()
        """The process that has each singleton's lock."""
        self.grants_locks = True
        self._issued = 0

    async def check(self, rejected: dict[str, list[str]], without_mtls: list[str]) -> list[str]:
        self._receive("check", (self._plain(rejected), list(without_mtls)))
        if any(rejected.values()) and not self.forgives:
            raise Rejected("It was rejected before.")
        return ["+ a difference"]

    async def foreign_callers(self, services: Collection[str]) -> dict[str, list[str]]:
        self._receive("callers", list(services))
        return {service: names for service, names in self.callers.items() if service in services}

    async def enforced_services(self, services: Collection[str]) -> list[str]:
        return sorted(self.enforced.intersection(services))

    async def clear(self, *, anyway: bool) -> None:
        self._receive("clear", anyway)
        self.tokens.clear()
        self.shares.clear()

    async def members(self) -> tuple[str, ...]:
        return ()

    async def count_nodes(self) -> int:
        return self.nodes

    def secret_for(self, purpose: str) -> str:
        return self.key if purpose == "deploy" else "proof"

    async def read_record(self) -> ApplicationState:
        self._receive("read record", None)
        alive = {name: host.alive for name, host in self._fleet.hosts.items() if host.alive}
        return ApplicationState(
            record=self.record, alive=alive, cluster_version=self.version, is_full=self.is_full
        )

    async def write_record(
        self, record: ApplicationRecord, after: int, departures: Sequence[Departure]
    ) -> None:
        self._receive("write record", list(departures))
        if self.record and after < self.record.deploy != record.deploy:
            raise Rejected("Another deploy has begun.")

        require_version(record, self.version)
        self.record = record
        for departure in departures:
            self.tokens.pop((departure.program, departure.machine), None)

    async def prepare(self, canaries: Collection[str]) -> None:
        self._receive("prepare", list(canaries))

    async def splits(self) -> dict[str, dict[str, float]]:
        return {name: shares for name, shares in self.shares.items() if shares}

    async def set_split(self, name: str, shares: Mapping[str, float]) -> None:
        self._receive("split", (name, {self._fleet.plain(each): shares[each] for each in shares}))
        self.shares[name] = dict(shares)

    async def forget_attempt(self, name: str, version: str, *, is_canary: bool) -> bool:
        self._receive("forget", (name, self._fleet.plain(version), is_canary))
        return name in self.interrupted

    async def restart_rollout(self, name: str, version: str) -> None:
        self._receive("restart", (name, self._fleet.now_s))

    async def verdict(self, name: str, version: str, ids: Sequence[str]) -> Verdict:
        label = self._fleet.plain(version)
        self._receive("verdict", (name, label, [self._fleet.plain(text) for text in ids]))
        modes = self._modes(name, version, ids)

        if "faulty" in modes:
            return Verdict("rejected", "Its calls fail.")
        if "silent" in modes:
            return Verdict("unknown", "It has not registered.")
        if "unhealthy" in modes or self._fleet.now_s < self.healthy_s:
            return Verdict("unhealthy", "Its check fails.")
        if "canary" in modes:
            return self._canary_verdict(f"start {name} {label} ")
        return Verdict("accepted", "It is up.", loopback="127.0.0.1" if "loopback" in modes else "")

    async def active_run(self, service: str) -> ActiveRun | None:
        self.pass_locks()
        return self.holders.get(service)

    def pass_locks(self) -> None:
        """Free the locks of the processes that have ended, and give each to the next in line."""
        contenders = [pair for host in self._fleet.hosts.values() for pair in host.contenders]
        self.holders = {
            name: run for name, run in self.holders.items() if (name, run) in contenders
        }
        for name, run in contenders:
            if self.grants_locks and name not in self.holders:
                self.holders[name] = run
                self._fleet.hosts[run.machine].activate(run)

    async def calls(self, name: str) -> RecentCalls | None:
        return self.traffic(name)

    async def abort(self, name: str, version: str) -> None:
        self._receive("abort", (name, self._fleet.plain(version)))

    async def cancel(self, name: str, version: str) -> None:
        self._receive("cancel", (name, self._fleet.plain(version)))

    async def restore(self, kept: Collection[str]) -> None:
        self._receive("withdraw", list(kept))

    async def finish(self, versions: Mapping[str, Sequence[str]]) -> Outcome:
        self._receive("apply", self._plain(versions))
        self._fleet.record("apply")
        return Outcome(self.warnings, self.unenforced)

    async def deploy_rights(self, server: str) -> tuple[str, tuple[str, ...] | None]:
        self._receive("whoami", server)
        host = self._fleet.current
        if self.refuses_machines and not host.has_node:
            raise Unauthenticated("The token has ended.")
        return f"machine-{host.name}", host.grants

    async def obtain_token(self, server: str, identity: str, holder: str) -> str:
        self._receive("obtain", (server, identity, holder))
        self._issued += 1
        self.tokens[identity, holder] = f"token{self._issued}"
        return f"token{self._issued}@{self.address}"

    async def renewed(self, server: str, identity: str, stored: str) -> str:
        self._receive("renew", (server, identity, stored))
        token = stored.partition("@")[0]
        is_valid = self.tokens.get((identity, self._fleet.current.name)) == token
        return f"{token}@{self.address}" if is_valid else ""

    def _modes(self, name: str, version: str, ids: Sequence[str]) -> set[str]:
        modes = set[str]()
        for host in self._fleet.hosts.values():
            if ids and not ids[0].startswith(host.name):
                continue
            units = [unit for unit in host.states if unit.startswith(f"shop-{name}@{version}")]
            modes.update(map(host.mode, units))
        return modes

    def _canary_verdict(self, start: str) -> Verdict:
        began_s = max(at_s for event, at_s in self._fleet.times_s.items() if start in event)
        step = int((self._fleet.now_s - began_s) // CANARY_STEP_S) + 1
        if step > 2:
            return Verdict("accepted", "It is as good.", "passed")
        return Verdict("canary", f"It is in step {step}.", f"step {step}")

    def _plain(self, versions: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
        return {name: list(map(self._fleet.plain, listed)) for name, listed in versions.items()}

    def _receive(self, operation: str, arguments: object) -> None:
        self.requests.setdefault(operation, []).append(arguments)
        if operation in self.failing:
            raise Unavailable("The registry is down.")


class _TokenFile:
    """Stands for a file that only root could create."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    def __str__(self) -> str:
        return "/etc/waypost.token"

    def exists(self) -> bool:
        return self._fleet.current.token_file is not None

    def stat(self) -> SimpleNamespace:
        assert self._fleet.current.token_file is not None
        mode, owner = self._fleet.current.token_file
        return SimpleNamespace(st_mode=mode, st_uid=owner)


class _Connection:
    """Calls a machine as ``connection`` does, and notices its power cut."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._machine = Machine(host.host_name, host.root)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: object) -> Any:
            self._host.fleet.before_request(self._host)
            with suppress(_Cut):
                if self._host.is_on and self._host.is_reachable and self._host.has_process:
                    return self._respond(method, arguments)
            raise Lost(f"{self._host.name}: The connection has ended.")

        return call

    def _respond(self, method: str, arguments: Sequence[object]) -> Any:
        try:
            return getattr(self._machine, method)(*arguments)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise Rejected(f"{self._host.name}: {error}.") from None

    def close(self) -> None:
        """End the machine's input, after which its process exits."""
        with suppress(Lost):
            self.withdraw()

        self._machine._has_begun = False  # A machine that is off or cut off cleans nothing up.
        self._machine.close()


class Fleet:
    """Two machines that share their release folders, and of which m1 has a node.

    Attributes:
        events: The starts and the stops in the latest deploy.
        times_s: The time of each event.
        output: The lines of the latest deploy. Those of its progress begin with the time.
        after: The function to call after an event, or after a result such as "not healthy".
        kill_at: The number of the request before which the command is killed.
        cut_at: The number of the operation before which ``cut`` strikes its machine.
        cut: What happens to that machine.
        full_disks: The machines on which no file can be written.
        fill_at: The number of the operation before which its machine's disk becomes full.
        unreadable: A path that the users of the programs cannot read. Waypost is below /opt.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.hosts = self._create_hosts()
        self.m1 = self.hosts["m1"]
        self.m2 = self.hosts["m2"]
        self.current = self.m1
        self.registry = self._create_registry()
        self.modes = dict[tuple[str, str], str]()

        self.now_s = 0.0
        self.events = list[str]()
        self.times_s = dict[str, float]()
        self.output = list[str]()
        self.counts = Counter[str]()
        self._began_s = 0.0

        self.after = dict[str, Callable[[], object]]()
        self.on_sleep: Callable[[], object] = lambda: None
        self.kill_at = -1
        self.cut_at = -1
        self.cut: Callable[[Host], None] = Host.cut_power
        self.full_disks = set[str]()
        self.fill_at = -1
        self.unreadable = "/nothing"
        self.build = "1.0.0"
        self.journal = ["Starting", "Traceback"]

        self._monkeypatch = monkeypatch
        self._replace_surroundings()

    def release(self, name: str, text: str, env: str = "", **modes: str) -> Path:
        """Write a release folder, whose programs behave as ``modes`` says, and return its path."""
        folder = (self.folder / "srv" / name).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "services.toml").write_text(f'source = "shop"\n{text}')
        if env:
            (folder / ".env").write_text(env)

        for program, mode in modes.items():
            self.modes[str(folder), program] = mode
        return folder

    def install(self, name: str, text: str, hosts: str = "") -> None:
        """Write a release, and deploy it successfully."""
        self.release(name, text)
        assert self.deploy(name, hosts), self.output

    def deploy(
        self,
        name: str,
        hosts: str = "",
        *,
        namespace: str = "",
        is_dry: bool = False,
        leaves: str = "",
        without: str = "",
        anyway: bool = False,
        now: bool = False,
        restart: str = "",
        remove: bool = False,
        same_application: bool = False,
        timeout_s: float = 3,
    ) -> bool:
        """Run the command. Afterward, each machine that has power sees the end of its input."""
        self._forget_latest_deploy()
        connections = [_Connection(self.hosts[host]) for host in hosts.split() or self.hosts]
        try:
            context = prepare_deploy(
                cast("list[Machine]", connections),
                str(self.folder / "srv" / name),
                self,
                DeployOptions(
                    intent=intent_of(rollback=False, restart=restart.split(), remove=remove),
                    timeout_s=timeout_s,
                    holder=f"{name} by ann",
                    environment=namespace,
                    is_dry=is_dry,
                    leaves_data=leaves.split(),
                    without=without.split(),
                    anyway=anyway,
                    skips_canaries=now,
                    restarted=restart.split(),
                    is_same_application=same_application,
                ),
                clock=Clock(lambda: self.now_s, self.sleep),
            )
            deploy = Deploy(context)
            if is_dry:
                deploy.describe()
                return True
            return deploy.run()
        except _Killed, Lost:
            return False
        finally:
            counts = self.counts.copy()
            self.kill_at = -1
            for connection in connections:
                connection.close()
            self.cut_at = -1
            self.counts = counts

    @property
    def running(self) -> dict[str, list[str]]:
        return {name: host.running for name, host in self.hosts.items()}

    @property
    def elapsed_s(self) -> float:
        """The time since the latest deploy began."""
        return self.now_s - self._began_s

    def plain(self, text: str) -> str:
        """Remove the parts of a text that differ between runs, such as the hashes in versions."""
        text = text.replace(str(self.folder), "")
        text = text.replace(sys.executable, "/python/python")
        text = text.replace(f":{Path(sys.executable).parent}\n", ":/python\n")
        return re.sub(r"-[0-9a-f]{6}\b", "", text)

    def kill(self) -> None:
        """Kill the command before its next request."""
        self.kill_at = self.counts["requests"] + 1

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        assert self.elapsed_s < 200, "The deploy does not end."

        for host in self.hosts.values():
            host.advance()
        self.registry.pass_locks()
        self.on_sleep()

    def record(self, event: str) -> None:
        self.events.append(event)
        self.times_s[event] = self.now_s
        self.registry.pass_locks()

        running = self.m1.running + self.m2.running
        assert sum(title.startswith("db ") for title in running) <= 1, self.events

        if event in self.after:
            self.after.pop(event)()

    def before_request(self, host: Host) -> None:
        self.counts["requests"] += 1
        if 0 < self.kill_at <= self.counts["requests"]:
            raise _Killed

        self.current = host

    def result(self, program: str, version: str, result: str, why: str = "") -> None:
        subject = f"{program} {version}".strip()
        self.note(f"{subject}: {result}. {why}".strip())

        if result in self.after:
            self.after.pop(result)()

    def progress(self, text: str) -> None:
        self.note(f"[{self.elapsed_s:g} s] {text}")

    def warning(self, text: str) -> None:
        self.note(f"Warning: {text}")

    def note(self, text: str) -> None:
        self.output.append(self.plain(text))

    def _create_hosts(self) -> dict[str, Host]:
        return {"m1": Host(self, "m1", has_node=True), "m2": Host(self, "m2", has_node=False)}

    def _create_registry(self) -> Registry:
        return Registry(self)

    def _forget_latest_deploy(self) -> None:
        self.events = []
        self.output = []
        self.counts = Counter()
        self.registry.requests = {}
        self._began_s = self.now_s
        for host in self.hosts.values():
            host.operations = []
            host.has_process = True

    def _replace_surroundings(self) -> None:
        require_readable = survey._require_readable
        clock = SimpleNamespace(
            monotonic=lambda: self.now_s,
            time=lambda: self.now_s,
            gmtime=time.gmtime,
            time_ns=lambda: round(self.now_s * 1e9),
            strftime=lambda _: "noon",
            sleep=self.sleep,
        )
        replacements: dict[object, dict[str, object]] = {
            systemd_host: {
                "require_systemd": self._require_systemd,
                "run": self._run,
                "write_file": self._write_file,
                "comment_of": self._comment_of,
                "owner_of": self._owner_of,
                "user_id_of": self._user_id_of,
                "home_of": lambda name: self.current.users.get(name, ("", ""))[1],
                "ensure_user": self._ensure_user,
                "journal_lines": self._journal_lines,
                "logged_ending": lambda *_: "was killed by signal 11",
                "unreachable_part": self._unreachable_part,
            },
            program_checks: {"is_in_use": lambda port: port in self.current.busy_ports},
            survey: {
                "_require_readable": lambda path, **options: require_readable(
                    self._on_machine(path), **options
                )
            },
            machine: {
                "DeployRegistry": lambda *_: self.registry,
                "find_operator_connection_string": lambda: "node" if self.current.has_node else "",
                "TOKEN_FILE": _TokenFile(self),
                "time": clock,
            },
            installation: {"exact_version": lambda: self.build},
            accepted_programs: {"exact_version": lambda: self.build},
            locks: {"time": clock},
            timers: {"time": clock, "next_times": _daily_times},
            systemctl: {"time": clock},
            machine_tokens: {
                "deploy_rights": self.registry.deploy_rights,
                "obtain_token": self.registry.obtain_token,
                "renewed": self.registry.renewed,
            },
        }
        for owner, values in replacements.items():
            for name, value in values.items():
                self._monkeypatch.setattr(owner, name, value)

    def _on_machine(self, path: Path) -> Path:
        """Return the path on a real machine, where the test's folder would not be below /tmp."""
        inside = str(path).removeprefix(str(self.folder))
        return Path(f"/opt{path}" if inside == str(path) else inside)

    def _unreachable_part(self, path: Path, **_: object) -> Path | None:
        return Path(self.unreadable) if str(path).startswith(self.unreadable) else None

    def _require_systemd(self) -> None:
        self.current.on_survey()
        if not self.current.has_systemd:
            raise Rejected("This machine does not run systemd.")

    def _comment_of(self, name: str) -> str | None:
        user = self.current.users.get(name)
        return user[0] if user else None

    def _user_id_of(self, name: str) -> int | None:
        users = list(self.current.users)
        return 900 + users.index(name) if name in users else None

    def _owner_of(self, path: Path) -> str:
        return self.current.owner_of(path)

    def _ensure_user(self, name: str, comment: str, home: str | Path) -> None:
        self.current.users.setdefault(name, (comment, str(home)))

    def _journal_lines(self, unit: str, count: int) -> list[str]:
        self.current.operations.append(self.plain(f"journalctl {unit}"))
        if "journalctl" in self.current.failing:
            raise Rejected("Cannot run journalctl.")
        return self.journal[-count:]

    def _before_operation(self, text: str) -> None:
        self.current.operations.append(self.plain(text))
        self.counts["operations"] += 1
        if self.counts["operations"] == self.fill_at:
            self.full_disks.add(self.current.name)
        if self.counts["operations"] == self.cut_at:
            self.cut(self.current)
            raise _Cut

    def _run(self, *command: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        words = list(map(str, command))
        if words[1] not in ("show", "calendar"):
            self._before_operation(" ".join(words))

        code, output = self.current.run(*words)
        if code and check:
            raise Rejected(f"'{words[0]} {words[1]}' has failed.")
        return subprocess.CompletedProcess(words, code, output, "")

    def _write_file(
        self, path: Path, text: str | bytes, mode: int = 0o644, group: str | None = None
    ) -> None:
        content = text if isinstance(text, bytes) else text.encode()
        if path.exists() and path.read_bytes() == content:
            return

        self._before_operation(f"write {path.name}")
        if self.current.name in self.full_disks:
            raise OSError(errno.ENOSPC, "No space left on device")

        path.write_bytes(content)
        self.current.permissions[self.plain(path.name)] = (mode, group)
