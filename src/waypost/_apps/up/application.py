"""Starts the replicas of an application in the order of their calls, and stops them in reverse."""

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final, Protocol, Self

from waypost._apps.file.excerpts import excerpt_of
from waypost._apps.file.local_programs import outside_addresses, replaceable_variables
from waypost._apps.file.program_checks import is_in_use
from waypost._apps.file.programs import FileProgram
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
from waypost.model import NO_PORT, Instance

_BUSY_POLL_S: Final = 0.02  # How often to look at the replicas while they start or stop.
_IDLE_POLL_S: Final = 0.2  # How often to look at the replicas while the application runs.

# How long a worker must run to count as started. It has no port that could show that.
_WORKER_START_S: Final = 1.0

# The time between two lines about the programs that the command is waiting for.
_REMINDER_S: Final = 5.0


class Registry(Protocol):
    """The application's node. ``_cli/up/registry.py`` runs it, because that needs the server."""

    def login_of(self, identity: str) -> str:
        """Return the value of ``$WAYPOST`` for an identity."""
        ...

    def find_instance(self, service: str, instance_id: str) -> Instance | str:
        """Return a usable instance of a service, or else the obstacle."""
        ...

    def is_ready(self, name: str) -> bool:
        """Return True if a service has a usable instance, or a job has succeeded."""
        ...


class Output(Protocol):
    """Shows lines to the user, each after the name of its source."""

    indent: int  # The number of columns in front of a line's text.

    def say(self, text: str) -> None:
        """Show a message of the command itself."""

    def show(self, replica: Replica, text: str) -> None:
        """Show a line of a replica, or a message about it."""


class Application:
    """The replicas of one run of ``waypost up``.

    A run has three phases, each of which polls the replicas. ``start`` starts them in order, and
    ``wait`` or ``run_command`` then watches them. The end of the ``with`` block stops them.
    """

    def __init__(
        self,
        file: Path,
        selection: Selection,
        replicas: list[Replica],
        workspace: Workspace,
        registry: Registry,
        output: Output,
    ) -> None:
        self._file = file
        self._workspace = workspace
        self._registry = registry
        self._output = output
        self._prerequisites = selection.prerequisites
        self._left_out = selection.left_out
        self._announced = set[str]()  # The left-out programs whose commands have been printed.
        self._replicas = replicas
        self._failed: Replica | None = None  # The replica whose end has prevented the start.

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

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

        # Explain a failed start last, so that the output of the stop does not bury it.
        if (failed := self._failed) is not None:
            warn(f"The application cannot start, because {failed.name} {failed.ending}.")
            for line in excerpt_of(list(failed.last_lines)):
                self._output.show(failed, line)

    @property
    def has_crashed(self) -> bool:
        return any(replica.has_crashed for replica in self._replicas)

    def start(self, *, awaits_all_jobs: bool) -> bool:
        """Start each replica once its prerequisites are ready, until all replicas are ready.

        A job is awaited if it is a prerequisite, or if ``awaits_all_jobs`` is set. An awaited job
        is ready when it has succeeded, and any other job as soon as it has started.

        Returns:
            False if a replica's end keeps the application from starting, or a signal has arrived.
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
                    self._failed = replica
                    return False

            self._remind_of_start(unready, missing)
            time.sleep(_BUSY_POLL_S)
        return not self._signals

    def _prerequisites_of(self, names: Iterable[str]) -> set[str]:
        return {needed for name in names for needed in self._prerequisites[name]}

    def _follow_start(self, replica: Replica, *, is_awaited: bool) -> bool:
        """Update ``is_ready`` of a started replica. Return False if its end prevents the start."""
        if self._has_just_ended(replica):
            self._report_end(replica)
            must_keep_running = replica.program.kind != "job"
            if must_keep_running or (is_awaited and replica.status != 0):
                return False
            replica.is_ready = True  # Its end is harmless, so nothing has to wait for it any more.
        elif not replica.is_ready:
            self._update_readiness(replica)
        return True

    def _has_just_ended(self, replica: Replica) -> bool:
        """Poll a replica, and start it again if it has lost its lock, as in a laptop's sleep."""
        if not replica.poll():
            return False
        if not (replica.is_ready and replica.has_lost_lock):
            return True

        replica.wait_for_output(_IDLE_POLL_S)
        replica.close()
        self._start_replica(replica, is_awaited=False)
        replica.is_ready = True
        return False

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
        self._output.say(f"Starting {replica.name}.")
        program_output = ProgramOutput(partial(self._show_output, replica), self._output.indent)
        replica.start(self._file, env, program_output)

        # If nothing waits for a job's result, the job must not delay the application's start.
        replica.is_ready = replica.program.kind == "job" and not is_awaited

    def _show_output(self, replica: Replica, line: str) -> None:
        replica.last_lines.append(line)
        self._output.show(replica, line)

    def _port_of(self, replica: Replica) -> int:
        return int(replica.program.options.get("port") or self._ports[replica])

    def _announce_left_out(self, unready: set[str]) -> None:
        """Print the command of each program that is left out, once that command can work."""
        for name in self._left_out.keys() - self._announced:
            if not self._prerequisites[name] & unready:
                self._announced.add(name)
                text = f"{name} is left out. Run it in a second terminal:"
                self._output.say(f"{text}\n\n    {self._command_of(name)}\n")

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
        self._output.say(f"{replica.name} {replica.ending}.")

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

    def wait(self) -> None:
        """Return after a signal, or once no program runs, either here or in a second terminal."""
        while not self._signals and (self._left_out or self._is_any_running()):
            self._watch()

    def _is_any_running(self) -> bool:
        return any(replica.is_running for replica in self._replicas)

    def run_command(self, foreground: Foreground) -> int:
        """Run the command after ``--`` to its end, and return its exit code."""
        if names := ", ".join(foreground.withheld):
            self._output.say(f"The command does not get {names}, for lack of a single value.")
        self._output.say(f"The application is ready. Running {shlex.join(foreground.command)}")
        foreground.start(self._registry.login_of(DEVELOPER), self._workspace)

        has_passed_on = False
        while (code := foreground.poll()) is None:
            self._watch()
            if len(self._signals) > 1:
                foreground.kill()
            elif self._signals and not has_passed_on:
                has_passed_on = True
                foreground.pass_on(self._signals[0])

        self._output.say(f"The command exited with code {code}.")
        for replica in self._replicas:
            if replica.has_crashed:
                self._output.say(f"While it ran, {replica.name} {replica.ending}.")
        return code

    def _watch(self) -> None:
        """Sleep for one polling interval, and report the replicas that have ended."""
        time.sleep(_IDLE_POLL_S)
        for replica in filter(self._has_just_ended, self._replicas):
            self._report_end(replica)

    def _stop(self) -> None:
        """Stop each program once its callers have exited. A further signal kills the rest."""
        # The first signal, if there was one, asked for this stop. Only the ones after it kill.
        signals_before = min(len(self._signals), 1)
        self._reminded_s = time.monotonic()
        if self._is_any_running():
            self._output.say("Stopping the programs, callers first.")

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
                    self._output.say(f"Killing {replica.name}, because {problem}. {fix}")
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
            self._output.show(replica, text)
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
                self._output.say(text.format(", ".join(names)))
