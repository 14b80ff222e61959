"""Starts the programs of a file in the order of their calls, and stops them in reverse."""

import asyncio
import gc
import importlib
import logging
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

import click

from waypost._apps.file.excerpts import excerpt_of
from waypost._apps.file.files import DEFAULT_FILE, read_configuration
from waypost._apps.file.local_programs import outside_addresses, replaceable_variables
from waypost._apps.file.program_checks import is_in_use
from waypost._apps.file.programs import FileProgram
from waypost._apps.up import plan
from waypost._apps.up.foreground import Foreground
from waypost._apps.up.plan import DEVELOPER, Selection
from waypost._apps.up.program_output import ProgramOutput
from waypost._apps.up.replicas import Replica
from waypost._apps.up.workspace import Workspace
from waypost._base.net.free_ports import free_ports
from waypost._base.net.host_port import join_host_port
from waypost._base.os import signals
from waypost._base.os.supervision import END_S_MAX
from waypost._base.os.terminal import visible, warn
from waypost._base.protocol.access.mutual_tls import has_mutual_tls
from waypost._cli import exits, output
from waypost._cli.options import json_option
from waypost._cli.output import echo
from waypost._cli.secret_output import make_private
from waypost._cli.up.forks import fork_standby
from waypost._client.settings import variables
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance
lazy from waypost._cli.up.registry import LocalRegistry

FAILED: Final = 1  # The exit code if a program has failed or was never ready.
_BUSY_POLL_S: Final = 0.02  # How often to look at the replicas while they start or stop.
_IDLE_POLL_S: Final = 0.2  # How often to look at the replicas while the application runs.

# How long a worker must run to count as started. It has no port that could show that.
_WORKER_START_S: Final = 1.0

# The time between two lines about the programs that the command is waiting for.
_REMINDER_S: Final = 5.0

_COLORS: Final = "cyan", "green", "yellow", "magenta", "blue"

# The variables of the user's shell that must not apply to this application.
_IGNORED_VARIABLES: Final = (
    "WAYPOST",
    "WAYPOST_SERVICE",
    "NOTIFY_SOCKET",
    "STATE_DIRECTORY",
    variables.HOST_VARIABLE,
    variables.NAMESPACE_VARIABLE,
    variables.READY_PORT_VARIABLE,
    variables.REGISTER_VARIABLE,
    variables.VERSION_VARIABLE,
)


class _UpCommand(click.Command):
    """Splits the arguments at ``--``. Click alone would take the command for further names."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        lacks_command = "--" in args and not has_command
        if lacks_command and not ctx.resilient_parsing:
            ctx.fail("Put a command after --, as in 'waypost up -- pytest'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- CMD...]"]


@click.command(cls=_UpCommand)
@click.argument("names", nargs=-1, metavar="[FILE] [NAME]...")
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="Leave a program out, and print the command that runs it in a second terminal. Its "
    "callers wait for it. Can be repeated.",
)
@click.option(
    "--allow-outside",
    is_flag=True,
    help="Let a variable replace an upstream's default under .waypost with another address.",
)
@json_option
def up(
    names: tuple[str, ...], without: tuple[str, ...], allow_outside: bool, command: tuple[str, ...]
) -> int:
    """Start a secured registry and the programs in FILE, until you press Ctrl-C.

    FILE ends with .toml, and is services.toml by default. With NAME, only that program and its
    dependencies start. A program starts after the services that it calls, and after the jobs in
    its 'after'. CMD runs when the application is ready, and then everything stops.

    The command is for development and CI on one machine, so it builds nothing and restarts
    nothing. See docs/how-to/up.md.

    \b
    Exit codes: 0 stopped, 1 a program has failed or was never ready, 64 invalid file.
    Once CMD has started, the exit code is that of CMD.
    """
    file = Path(DEFAULT_FILE)
    if names and names[0].endswith(".toml"):
        file = Path(names[0])
        names = names[1:]
    if not file.is_file():
        raise Invalid(f"{file} does not exist. Name a file, or write one as in docs/how-to/up.md.")

    for name in _IGNORED_VARIABLES:
        os.environ.pop(name, None)

    commands = file.absolute().parent / ".venv" / ("Scripts" if sys.platform == "win32" else "bin")
    if commands.is_dir():  # As in a deploy.
        os.environ["PATH"] = os.pathsep.join([str(commands), *os.get_exec_path()])

    configuration = read_configuration(file, "", os.environ, "up")
    selection = plan.select(file, configuration, names, without)

    # Refuse upstreams that lead outside Waypost. CMD gets the variables of all programs, so with
    # CMD, the programs that do not start are checked too.
    guarded = configuration.programs if command else selection.started | selection.left_out
    if not allow_outside:
        for program in guarded.values():
            plan.refuse_outside(program)

    programs = plan.check(configuration, selection)
    foreground = Foreground(command, configuration.programs.values()) if command else None

    if foreground is None:  # The summary has the console's link, which logs its reader in.
        make_private(sys.stdout)

    with Workspace() as workspace:
        replicas = [
            Replica(service, program, number + 1, workspace)
            for service, program in programs.items()
            for number in range(program.replicas)
        ]

        # Fork first, so that no replica inherits the registry's modules, thread and keys, or the
        # log format.
        for replica in replicas:
            replica.standby = fork_standby(replica.name)
        if foreground is not None:
            foreground.standby = fork_standby(command[0], keeps_terminal=True)

        # Hide the node's warnings, which would report each service as down until it has started.
        logging.basicConfig(level=logging.ERROR, format="registry | %(message)s")
        gc.disable()  # Importing the node creates many objects and no garbage.
        if foreground is None and output.is_for_people():
            # The summary needs it. While the programs start, one of them may upgrade Waypost.
            importlib.import_module("waypost._cli.tables")
        with LocalRegistry(workspace.folder) as registry:
            gc.freeze()
            gc.enable()
            application = _Application(file.absolute(), selection, replicas, workspace, registry)
            expected = [*programs, *selection.left_out]
            if command:
                expected.append(DEVELOPER)
            asyncio.run(registry.configure(configuration, expected))
            return application.run(foreground)


class _Application:
    """The replicas of one run of ``waypost up``.

    A run has three phases, each of which polls the replicas. ``_start`` starts them in order.
    ``_serve`` or ``_run_command`` then watches them, and ``_stop`` stops them.
    """

    def __init__(
        self,
        file: Path,
        selection: Selection,
        replicas: list[Replica],
        workspace: Workspace,
        registry: LocalRegistry,
    ) -> None:
        self._file = file
        self._workspace = workspace
        self._registry = registry
        self._prerequisites = selection.prerequisites
        self._left_out = selection.left_out
        self._announced = set[str]()  # The left-out programs whose commands have been printed.
        self._replicas = replicas

        names = ["waypost", *(replica.name for replica in replicas)]
        width = max(map(len, names))
        services = dict.fromkeys(replica.service for replica in replicas)
        colors = dict(zip(services, cycle(_COLORS)))
        self._labels = {
            replica: click.style(replica.name.ljust(width), colors[replica.service])
            for replica in replicas
        }
        self._own_label = click.style("waypost".ljust(width), bold=True)

        # A free port for each replica, which it gets unless its program has a fixed one.
        self._ports = dict(zip(replicas, free_ports(len(replicas)), strict=True))

        self._env = {"PYTHONUNBUFFERED": "1", **os.environ}

        # When the pause before the next "Waiting for" line began.
        self._reminded_s = time.monotonic()

        # The stop signals that have arrived. The handler only records them. The first one begins an
        # orderly stop, and a further one kills the processes.
        self._signals = list[int]()

        for number in (*signals.STOP, *signals.HANGUP):
            is_ignored = signal.getsignal(number) == signal.SIG_IGN  # As under nohup.
            if number == signal.SIGINT or not is_ignored:
                signal.signal(number, lambda number, _: self._signals.append(number))

    def run(self, foreground: Foreground | None) -> int:
        """Return the exit code after a signal, a failed start or the end of the command."""
        code = FAILED
        try:
            failed = self._start(awaits_all_jobs=foreground is not None)
            if failed is None and not self._signals:
                code = self._serve() if foreground is None else self._run_command(foreground)
        finally:
            self._stop()

        if failed is not None:
            warn(f"The application cannot start, because {failed.name} {failed.ending}.")
            for line in excerpt_of(list(failed.last_lines)):
                _print_line(self._labels[failed], line)
        return code

    def _start(self, *, awaits_all_jobs: bool) -> Replica | None:
        """Start each replica once its prerequisites are ready, until all replicas are ready.

        A job is awaited if it is a prerequisite, or if ``awaits_all_jobs`` is set. An awaited job
        is ready when it has succeeded, and any other job as soon as it has started.

        Returns:
            The replica whose end keeps the application from starting. The result is None if all
            replicas are ready, or if a signal has arrived.
        """
        awaited = self._prerequisites_of(self._prerequisites)

        while not self._signals:
            missing = {name for name in self._left_out if not self._registry.is_ready(name)}
            unready = {replica.service for replica in self._replicas if not replica.is_ready}
            self._announce_left_out(unready)
            if not unready:
                break

            for replica in self._replicas:
                is_awaited = awaits_all_jobs or replica.service in awaited
                if replica.pid is None:  # It has not been started.
                    is_blocked = self._prerequisites[replica.service] & (unready | missing)
                    if not is_blocked:
                        self._start_replica(replica, is_awaited=is_awaited)
                elif not self._follow_start(replica, is_awaited=is_awaited):
                    return replica

            self._remind_of_start(unready, missing)
            time.sleep(_BUSY_POLL_S)
        return None

    def _prerequisites_of(self, names: Iterable[str]) -> set[str]:
        return {needed for name in names for needed in self._prerequisites[name]}

    def _follow_start(self, replica: Replica, *, is_awaited: bool) -> bool:
        """Update ``is_ready`` of a started replica. Return False if its end prevents the start."""
        has_just_ended = replica.poll()
        if has_just_ended:
            self._report_end(replica)
            must_keep_running = replica.program.kind != "job"
            if must_keep_running or (is_awaited and replica.status != 0):
                return False
            replica.is_ready = True  # Its end is harmless, so nothing has to wait for it any more.
        elif not replica.is_ready:
            self._update_readiness(replica)
        return True

    def _remind_of_start(self, unready: set[str], missing: set[str]) -> None:
        """Name the replicas that are still starting, and the left-out programs that others need."""
        slow = [
            replica for replica in self._replicas if replica.is_running and not replica.is_ready
        ]
        # Ask the user for a left-out program only after its command has been printed.
        needed_from_user = self._prerequisites_of(unready) & missing & self._announced
        self._remind("Waiting for {}.", slow, needed_from_user)

    def _login_of(self, program: FileProgram) -> str:
        """Return the ``$WAYPOST`` with which a program connects to the registry."""
        identity, _ = program.identity(program.namespace)
        return self._registry.login_of(identity)

    def _start_replica(self, replica: Replica, *, is_awaited: bool) -> None:
        env = self._env | {"WAYPOST": self._login_of(replica.program)}
        if replica.program.kind == "service":
            env["PORT"] = str(self._port_of(replica))
        self._say(f"Starting {replica.name}.")
        indent = len(click.unstyle(f"{self._labels[replica]} | "))
        replica.start(self._file, env, ProgramOutput(partial(self._show_output, replica), indent))

        # If nothing waits for a job's result, the job must not delay the application's start.
        replica.is_ready = replica.program.kind == "job" and not is_awaited

    def _show_output(self, replica: Replica, line: str) -> None:
        replica.last_lines.append(line)
        _print_line(self._labels[replica], line)

    def _say(self, text: str) -> None:
        _print_line(self._own_label, text)

    def _port_of(self, replica: Replica) -> int:
        return int(replica.program.options.get("port") or self._ports[replica])

    def _announce_left_out(self, unready: set[str]) -> None:
        """Print the command of each program that is left out, once that command can work."""
        for name in self._left_out.keys() - self._announced:
            if not self._prerequisites[name] & unready:
                self._announced.add(name)
                text = f"{name} is left out. Run it in a second terminal:"
                self._say(f"{text}\n\n    {self._command_of(name)}\n")

    def _command_of(self, name: str) -> str:
        """Return the shell command that runs a left-out program."""
        program = self._left_out[name]
        values = {"WAYPOST": self._login_of(program)}

        # A variable in the second terminal or in a .env file might point an upstream outside
        # Waypost. Clear such variables, so that the program calls the same services as it would
        # here. Keep them if the user has chosen an outside address with --allow-outside.
        if not outside_addresses(program, os.environ):
            values |= dict.fromkeys(replaceable_variables(program), "")

        words = "waypost", "run", "--file", str(self._file), program.name
        if sys.platform == "win32":
            settings = (f"$env:{name} = '{value}';" for name, value in values.items())
            return " ".join((*settings, subprocess.list2cmdline(words)))
        quoted = {name: shlex.quote(value) if value else "" for name, value in values.items()}
        settings = (f"{name}={value}" for name, value in quoted.items())
        return " ".join((*settings, shlex.join(words)))

    def _report_end(self, replica: Replica) -> None:
        replica.wait_for_output(_IDLE_POLL_S)
        self._say(f"{replica.name} {replica.ending}.")

    def _update_readiness(self, replica: Replica) -> None:
        """Mark a running worker or service as ready, or note what keeps a service from that."""
        if replica.program.kind == "worker":
            replica.is_ready = replica.age_s > _WORKER_START_S
        elif replica.program.kind == "service":
            found = self._registry.find_instance(replica.service, replica.instance_id)
            if isinstance(found, str):
                replica.obstacle = visible(found.rstrip(". "))
            else:
                replica.is_ready = True
                replica.obstacle = ""
                replica.address = self._address_of(replica, found)

    def _address_of(self, replica: Replica, instance: Instance) -> str:
        """Return the address at which a browser reaches the program, or "" if none is known."""
        if not has_mutual_tls(instance):
            return "" if instance.port == NO_PORT else join_host_port(instance.host, instance.port)

        # The registered port requires a client certificate, which a browser does not have. Use the
        # program's own port behind the proxy instead.
        port = self._port_of(replica)
        return f"127.0.0.1:{port}" if is_in_use(port) else ""

    def _serve(self) -> int:
        """Print the addresses, and return the exit code once the application is to stop."""
        login = self._registry.login_of(DEVELOPER)
        with self._registry.open_console() as console:
            threading.Thread(target=console.serve_forever, args=[_IDLE_POLL_S], daemon=True).start()
            self._print_summary(console.link, login)
            while not self._signals and (self._left_out or self._is_any_running()):
                self._watch()
            console.shutdown()
        return FAILED if any(replica.has_crashed for replica in self._replicas) else exits.OK

    def _is_any_running(self) -> bool:
        return any(replica.is_running for replica in self._replicas)

    def _run_command(self, foreground: Foreground) -> int:
        """Run the command after ``--`` to its end, and return its exit code."""
        if names := ", ".join(foreground.withheld):
            self._say(f"The command does not get {names}, for lack of a single value.")
        self._say(f"The application is ready. Running {shlex.join(foreground.command)}")
        foreground.start(self._registry.login_of(DEVELOPER), self._workspace)

        has_passed_on = False
        while (code := foreground.poll()) is None:
            self._watch()
            if len(self._signals) > 1:
                foreground.kill()
            elif self._signals and not has_passed_on:
                has_passed_on = True
                foreground.pass_on(self._signals[0])

        self._say(f"The command exited with code {code}.")
        for replica in self._replicas:
            if replica.has_crashed:
                self._say(f"While it ran, {replica.name} {replica.ending}.")
        return code

    def _watch(self) -> None:
        """Sleep for one polling interval, and report the replicas that have ended."""
        time.sleep(_IDLE_POLL_S)
        for replica in filter(Replica.poll, self._replicas):
            self._report_end(replica)

    def _print_summary(self, console: str, login: str) -> None:
        api = f"http://{self._registry.server.http_address}"
        if not output.is_for_people():
            replicas = [
                {
                    "name": replica.name,
                    "service": replica.service,
                    "address": replica.address,
                    "pid": replica.pid,
                }
                for replica in self._replicas
            ]
            ready = {"replicas": replicas, "console": console, "http": api, "WAYPOST": login}
            output.print_json({"event": "ready", **ready})
            return

        echo("")
        rows = (
            [replica.name, replica.address or "-", str(replica.pid)]
            for replica in self._replicas
            if replica.is_running
        )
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
        # The first signal, if there was one, asked for this stop. Only the ones after it kill.
        signals_before = min(len(self._signals), 1)
        self._reminded_s = time.monotonic()
        if self._is_any_running():
            self._say("Stopping the programs, callers first.")

        while running := [replica for replica in self._replicas if replica.is_running]:
            called = self._prerequisites_of(replica.service for replica in running)
            for replica in running:
                if replica.poll():
                    self._report_end(replica)
                elif len(self._signals) > signals_before:
                    replica.kill()
                elif replica.is_overdue:
                    problem = f"it has not stopped within its drain of {replica.program.drain_s:g}s"
                    fix = "Raise drain in its table, or set the stop_signal that it obeys."
                    self._say(f"Killing {replica.name}, because {problem}. {fix}")
                    replica.kill()
                elif replica.service not in called:
                    self._stop_replica(replica)
            stopping = (
                replica for replica in running if replica.is_stopping and replica.is_running
            )
            self._remind("Waiting for {} to stop. Press Ctrl-C to kill all programs.", stopping)
            time.sleep(_BUSY_POLL_S)

        for replica in self._replicas:
            replica.close()
            replica.wait_for_output(END_S_MAX + 1)

    def _stop_replica(self, replica: Replica) -> None:
        try:
            replica.stop()
        except OSError:
            text = "Killing the program, because it cannot be asked to stop."
            _print_line(self._labels[replica], text)
            replica.kill()

    def _remind(self, text: str, replicas: Iterable[Replica], left_out: Iterable[str] = ()) -> None:
        """Print ``text`` with the names in place of "{}", at most once in ``_REMINDER_S``."""
        if time.monotonic() - self._reminded_s > _REMINDER_S:
            self._reminded_s = time.monotonic()
            names = [
                f"{replica.name} ({replica.obstacle})" if replica.obstacle else replica.name
                for replica in replicas
            ]
            names += (f"{name} (run it in a second terminal)" for name in sorted(left_out))
            if names:
                self._say(text.format(", ".join(names)))


def _print_line(label: str, text: str) -> None:
    """Print one line on stderr, in one piece. A closed terminal is not an error."""
    with suppress(OSError, ValueError):
        click.echo(f"{label} | {text}", err=True)
