"""Starts the programs of a file in the order of their calls, and stops them in reverse."""

import asyncio
import logging
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path
from typing import Final

import click

from waypost._cli import exits, output
from waypost._cli.apply.files import Configuration, read_configuration
from waypost._cli.options import json_option
from waypost._cli.terminal import echo, visible, warn
from waypost._cli.ui import PageServer, RegistryHttp
from waypost._cli.up import plan
from waypost._cli.up.registry import DEVELOPER, LocalRegistry
from waypost._cli.up.replicas import Replica, say
from waypost._cli.up.workspace import Workspace
from waypost._client.settings import variables
from waypost._net.free_ports import free_ports
from waypost._net.host_port import join_host_port
from waypost._os import signals
from waypost._os.supervision import END_S_MAX
from waypost._protocol.access.mutual_tls import has_mutual_tls
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance

DEFAULT_FILE: Final = "services.toml"
FAILED: Final = 1
_BUSY_POLL_S, _IDLE_POLL_S = 0.02, 0.2
"""How often to look at the replicas while they start or stop, and in between."""
_JOB_START_S: Final = 1.0
"""How long a job must run to count as started. It has no port that could show that."""
_JOB_FAILS_S: Final = 10.0
"""How long the failure of a job counts as a failed start, even after the application is ready.

A program can take seconds to load, and waiting that long would delay every start.
"""
_REMINDER_S: Final = 5.0
"""The time between two lines about the programs that the command is waiting for."""
_COLORS: Final = "cyan", "green", "yellow", "magenta", "blue"
_IGNORED_VARIABLES: Final = (
    "WAYPOST",
    "WAYPOST_SERVICE",
    "NOTIFY_SOCKET",
    variables.HOST_VARIABLE,
    variables.NAMESPACE_VARIABLE,
    variables.READY_PORT_VARIABLE,
    variables.REGISTER_VARIABLE,
    variables.VERSION_VARIABLE,
)
"""The variables of the user's shell that must not apply to this application."""


@click.command()
@click.argument("file", default=DEFAULT_FILE, type=click.Path(dir_okay=False, path_type=Path))
@json_option
def up(file: Path) -> int:
    """Start a secured registry and every program in FILE, until you press Ctrl-C.

    FILE is services.toml by default. A program starts after the services that it calls. The command
    is for development and CI on one machine, so it builds nothing and restarts nothing. See
    docs/how-to/up.md.

    \b
    Exit codes: 0 stopped, 1 a program has failed or was never ready, 64 invalid file.
    """
    if not file.exists():
        raise Invalid(f"{file} does not exist. Name a file, or write one as in docs/how-to/up.md.")
    for name in _IGNORED_VARIABLES:
        os.environ.pop(name, None)
    configuration = read_configuration(file, "", "up")
    plan.check(file, configuration)
    with Workspace() as workspace:
        # A replica forks, so it must not inherit the registry's thread and keys, or the log format.
        replicas = [
            Replica(service, program, number + 1, workspace)
            for service, program in configuration.programs.items()
            for number in range(program.replicas)
        ]
        # The node would report every service as down until it has started.
        logging.basicConfig(level=logging.ERROR, format="registry | %(message)s")
        with LocalRegistry(workspace.folder) as registry:
            application = _Application(file.absolute(), configuration, replicas, registry)
            asyncio.run(registry.configure(configuration))
            return application.run()


class _Application:
    def __init__(
        self,
        file: Path,
        configuration: Configuration,
        replicas: list[Replica],
        registry: LocalRegistry,
    ) -> None:
        self._file, self._registry, programs = file, registry, configuration.programs
        self._prerequisites = plan.prerequisites(programs)
        self._replicas = replicas
        width = max(len("waypost"), *(len(each.name) for each in self._replicas))
        colors = dict(zip(programs, cycle(_COLORS)))
        for each in self._replicas:
            each.prefix = click.style(each.name.ljust(width), colors[each.service])
        self._prefix = click.style("waypost".ljust(width), bold=True)
        self._ports = dict(zip(self._replicas, free_ports(len(self._replicas)), strict=True))
        self._env = {"PYTHONUNBUFFERED": "1", **os.environ}
        self._signals, self._reminded_s = 0, time.monotonic()
        for number in (*signals.STOP, *signals.HANGUP):
            if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # For nohup.
                signal.signal(number, self._count_signal)

    def run(self) -> int:
        """Run the application until a signal or a failed start, and return the exit code."""
        try:
            failed, is_good = self._start(), False
            if failed is None and not self._signals:
                failed = self._serve()
                is_good = not any(each.has_crashed for each in self._replicas)
        finally:
            self._stop()
        if failed is None:
            return exits.OK if is_good else FAILED
        warn(f"{failed.name} {failed.ending} at the start. Its last output was:")
        for line in failed.last_lines:
            say(failed.prefix, line)
        return FAILED

    def _count_signal(self, _number: int, _frame: object) -> None:
        self._signals += 1

    def _start(self) -> Replica | None:
        """Start all replicas, and return one that has failed, if any."""
        while not self._signals and (waiting := [e for e in self._replicas if not e.is_ready]):
            unready = {each.service for each in waiting}
            for each in self._replicas:
                if each.pid is None and not self._prerequisites[each.service] & unready:
                    self._start_replica(each)
                elif each.poll() and (each.status or each.program.kind == "service"):
                    return each
                elif each.pid is not None and not each.is_ready:
                    self._look_at(each)
            self._remind("Waiting for {}.", (each for each in waiting if each.is_running))
            time.sleep(_BUSY_POLL_S)
        return None

    def _start_replica(self, replica: Replica) -> None:
        env = self._env | {"WAYPOST": self._registry.login_of(replica.program.identity("")[0])}
        if replica.program.kind == "service":
            env["PORT"] = str(self._ports[replica])
        say(self._prefix, f"Starting {replica.name}.")
        replica.start(self._file, env)

    def _look_at(self, replica: Replica) -> None:
        if replica.program.kind != "service":
            replica.is_ready = not replica.is_running or replica.age_s > _JOB_START_S
        else:
            found = self._registry.find_instance(replica.service, replica.instance_id)
            if isinstance(found, str):
                replica.obstacle = visible(found.rstrip(". "))
            else:
                replica.is_ready, replica.obstacle = True, ""
                replica.address = self._address_of(replica, found)

    def _address_of(self, replica: Replica, instance: Instance) -> str:
        """Return the address at which a browser reaches the program, or "" if none is known."""
        if not has_mutual_tls(instance):
            return "" if instance.port == NO_PORT else join_host_port(instance.host, instance.port)
        port = replica.program.options.get("port") or self._ports[replica]
        return f"127.0.0.1:{port}" if plan.is_in_use(port) else ""

    def _serve(self) -> Replica | None:
        """Print the addresses, and wait for a signal. Return a job whose start fails, if any."""
        login = self._registry.login_of(DEVELOPER)
        with PageServer(0, RegistryHttp(login)) as console:
            threading.Thread(target=console.serve_forever, args=[_IDLE_POLL_S], daemon=True).start()
            self._print_summary(console.link, login)
            failed = self._report_endings()
            console.shutdown()
        return failed

    def _report_endings(self) -> Replica | None:
        while not self._signals and any(each.is_running for each in self._replicas):
            time.sleep(_IDLE_POLL_S)
            for each in filter(Replica.poll, self._replicas):
                if (
                    each.program.kind != "service"
                    and each.has_crashed
                    and each.age_s < _JOB_FAILS_S
                ):
                    return each
                each.wait_for_output(_IDLE_POLL_S)
                say(self._prefix, f"{each.name} {each.ending}. It is not restarted.")
        return None

    def _print_summary(self, console: str, login: str) -> None:
        api = f"http://{self._registry.server.http_address}"
        if not output.is_for_people():
            replicas = [
                {"name": e.name, "service": e.service, "address": e.address, "pid": e.pid}
                for e in self._replicas
            ]
            ready = {"replicas": replicas, "console": console, "http": api, "WAYPOST": login}
            output.print_json({"event": "ready", **ready})
            return
        echo("")
        rows = ([e.name, e.address or "-", str(e.pid)] for e in self._replicas)
        output.print_table(["PROGRAM", "ADDRESS", "PID"], rows)
        export = (
            f"$env:WAYPOST = '{login}'"
            if sys.platform == "win32"
            else f"export WAYPOST={shlex.quote(login)}"
        )
        echo(
            "",
            f"Console:          {console}",
            f"HTTP API:         {api}",
            f"Second terminal:  {export}",
            "",
            "The application is ready. Press Ctrl-C to stop it.",
            "",
        )

    def _stop(self) -> None:
        """Stop each program once its callers have exited. A further signal kills the rest."""
        signals_before, self._reminded_s = min(self._signals, 1), time.monotonic()
        if any(each.is_running for each in self._replicas):
            say(self._prefix, "Stopping the programs, callers first.")
        while running := [each for each in self._replicas if each.is_running]:
            called = {name for each in running for name in self._prerequisites[each.service]}
            for each in running:
                if each.poll():
                    each.wait_for_output(_IDLE_POLL_S)
                    say(self._prefix, f"{each.name} {each.ending}.")
                elif self._signals > signals_before:
                    each.kill()
                elif each.is_overdue:
                    problem = f"it has not stopped within its drain of {each.drain_s:g}s"
                    fix = "Raise drain in its table, or set the stop_signal that it obeys."
                    say(self._prefix, f"Killing {each.name}, because {problem}. {fix}")
                    each.kill()
                elif each.service not in called:
                    each.stop()
            stopping = (each for each in running if each.is_stopping and each.is_running)
            self._remind("Waiting for {} to stop. Press Ctrl-C to kill all programs.", stopping)
            time.sleep(_BUSY_POLL_S)
        for each in self._replicas:
            each.close()
            each.wait_for_output(END_S_MAX + 1)

    def _remind(self, text: str, replicas: Iterable[Replica]) -> None:
        if time.monotonic() - self._reminded_s > _REMINDER_S:
            self._reminded_s = time.monotonic()
            names = (f"{e.name} ({e.obstacle})" if e.obstacle else e.name for e in replicas)
            if listed := ", ".join(names):
                say(self._prefix, text.format(listed))
