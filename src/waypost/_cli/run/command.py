"""The ``waypost run`` command: its arguments, and the program that it reads from ``--file``.

Two hidden options are for the systemd units of a deployed application:

- ``--confirmation`` names the file that a deploy writes when it accepts the program's version. See
  ``waypost._apps.run.standing``.
- ``--one-off`` runs a command of ``waypost exec`` with the program's variables and upstreams.
"""

import os
import signal
import sys
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
lazy import asyncio

import click
from msgspec.structs import replace

from waypost._apps.file.options import OptionValues, for_program_in_file, value_of
from waypost._apps.run.launch import prepare_launch, variables_from_file, variables_from_options
from waypost._apps.run.process import Invocation, run_program
from waypost._cli.options import GroupedCommand, address_option, json_option, namespace_option
from waypost._cli.run_options import HELP_GROUPS, given_flags, program_options, validated_flags
from waypost.errors import Invalid
lazy from waypost._apps.file import environments
lazy from waypost._apps.file.files import read_program
lazy from waypost._apps.file.local_programs import LocalProgram, on_this_machine, port_in_table
lazy from waypost._apps.file.program_checks import value_as_code
lazy from waypost._apps.file.programs import FileProgram
lazy from waypost._apps.run.one_off import Surroundings, is_offered_by_replica, run_one_off
lazy from waypost._apps.run.runs import Recorder
lazy from waypost._apps.run.standing import may_start
lazy from waypost._apps.run.supervisor import check_in_child
lazy from waypost._base.net.free_ports import free_ports
lazy from waypost._client.settings.namespace import chosen_namespace


class _CommandWithProgram(GroupedCommand):
    """Splits the arguments at ``--``. Click alone would take the program for the optional NAME."""

    groups = HELP_GROUPS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        has_program = has_command or ctx.params.get("file") is not None
        is_malformed = bool(rest) or not has_program
        if is_malformed and not ctx.resilient_parsing:
            ctx.fail("Put the program after --, as in 'waypost run orders -- uvicorn orders:app'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- CMD..."]


@click.command(cls=_CommandWithProgram, context_settings={"allow_extra_args": True})
@click.argument("name", required=False)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Take the program and its options from NAME's table in this file, such as services.toml. "
    "Other options, and a program after --, override the file.",
)
@click.option("--confirmation", type=click.Path(readable=False, path_type=Path), hidden=True)
@click.option("--one-off", is_flag=True, hidden=True)
@program_options("run")
@namespace_option
@address_option
@json_option
def run(
    name: str | None,
    command: tuple[str, ...],
    file: Path | None,
    confirmation: Path | None,
    one_off: bool,
    server: str,
    namespace: str | None,
    **parameters: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost, and any other program can with
    --upstream. Without NAME, the program only calls. With --file, CMD comes from the file.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    The code is 124 if a job exceeds its timeout.
    If signal N kills the program, it also ends this command.
    As PID 1, the code is then 128 + N, or 0 if this command sent N to stop the program.
    """
    if file is None:
        flags = validated_flags(parameters, has_name=bool(name))
        options = {**flags, "server": server, "namespace": namespace}
        return run_program(Invocation(name, command, options, _stop_signal_of(options)))

    written = _read_program(file, name or "", namespace)
    connection = {"server": server, "namespace": written.namespace or namespace}
    flags = given_flags(parameters)

    if one_off:
        return run_one_off(written.name, partial(_prepare_one_off, written, flags, connection))

    if confirmation is not None and not _may_start(written, confirmation, server):
        return 0

    with _recording_errors(written, {**flags, **connection}, confirmation):
        program = _on_this_machine(written, flags)
        if command:
            program = replace(program, command=command)

        # A deploy checks each new release, and a unit that it has accepted must start again.
        if confirmation is None and (error := value_as_code(program, os.environ)):
            raise Invalid(error, field="command")

    service = name if written.kind == "service" else None  # A worker or a job is not registered.
    options = {**program.options, **connection}
    with _recording_errors(written, options, confirmation), _naming_keys():
        stop_signal = _stop_signal_of(options)
        invocation = Invocation(service, command, options, stop_signal, program, confirmation)
        return run_program(invocation)


def _read_program(file: Path, name: str, namespace: str | None) -> FileProgram:
    """Return a program of a file, in the environment (such as staging) that --namespace selects."""
    program = read_program(file, name)
    if program.namespace and namespace is None:
        # $WAYPOST_NAMESPACE does not select an environment. If it names another namespace than the
        # file does, raise an error, because the program would run in production unexpectedly.
        shell_namespace, _source = chosen_namespace()
        environments.refuse_ambient(shell_namespace or "", program.namespace)
    return environments.program_in(program, namespace or "")


def _may_start(program: FileProgram, confirmation: Path, server: str) -> bool:
    """Wait until a deployed program may start. Return False to end this command."""
    is_job = program.kind == "job"
    return check_in_child(lambda: asyncio.run(may_start(confirmation, server, is_job=is_job)))


@contextmanager
def _naming_keys() -> Generator[None]:
    """Reword the block's error about a flag, so that it names the key of the program's table."""
    try:
        yield
    except Invalid as error:
        raise Invalid(for_program_in_file(error.message), field=error.field) from None
    except click.UsageError as error:
        raise click.UsageError(for_program_in_file(error.message)) from None


@contextmanager
def _recording_errors(
    program: FileProgram, options: Mapping[str, Any], confirmation: Path | None
) -> Generator[None]:
    """Record a failed run of a worker or a job in the registry if the block raises."""
    try:
        yield
    except Exception:
        if program.kind != "service":
            Recorder(program.name, program.kind, options, confirmation=confirmation).record_error()
        raise


def _prepare_one_off(
    written: FileProgram, flags: OptionValues, connection: Mapping[str, Any]
) -> Surroundings:
    """Prepare the variables and the upstreams of a program for a command of ``waypost exec``."""
    program = replace(_on_this_machine(written, flags), command=())
    options = {**program.options, **connection}

    variables = variables_from_options(options) | variables_from_file(program)
    variables["WAYPOST_SERVICE"] = program.name

    launch = prepare_launch((), program, variables, _upstreams_to_open(program))
    return Surroundings(launch.env, launch.directory, launch.upstreams, options)


def _upstreams_to_open(program: LocalProgram) -> list[str]:
    """Return the values of ``--upstream`` that a command of ``waypost exec`` must open itself.

    An upstream such as "db:5432" has a fixed port. If the program is running on this machine, its
    proxy already listens on that port, and the command calls through that proxy.
    """
    fixed_ports = [int(key) for key in program.table.upstreams if key.isdecimal()]
    open_ports = [port for port in fixed_ports if is_offered_by_replica(port)]

    def is_already_open(upstream: str) -> bool:
        return any(upstream.endswith(f":{port}") for port in open_ports)

    upstreams = value_of(program.options, "upstream")
    return [upstream for upstream in upstreams if not is_already_open(upstream)]


def _on_this_machine(written: FileProgram, flags: OptionValues) -> LocalProgram:
    """Fill in a program's variables. A service also gets ``$PORT``, and must listen there."""
    if written.kind != "service":
        return on_this_machine(written, os.environ, flags)

    # Set the port in this process first, because the values in the file may refer to $PORT.
    port = _port_of(written, flags)
    os.environ["PORT"] = port
    program = on_this_machine(written, os.environ, flags)

    if port.isdecimal():  # An inherited $PORT can be any text.
        program = replace(program, options={**program.options, "port": int(port)})
    return program


def _port_of(service: FileProgram, flags: OptionValues) -> str:
    """Return the first of these: ``--port``, the file's ``port``, ``$PORT``, or a free port."""
    if flags.get("port"):
        return str(flags["port"])
    if port_in_file := port_in_table(service, os.environ):
        return port_in_file

    return os.environ.get("PORT") or str(free_ports(1)[0])


def _stop_signal_of(options: OptionValues) -> int:
    """Return the number of ``--stop-signal``, or 0 if the option is not set."""
    name = options.get("stop_signal")
    if name not in (None, "TERM") and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    return signal.Signals[f"SIG{name}"] if name else 0
