"""Completes an invocation of ``waypost run --file`` from the program's table, and runs it."""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
lazy import asyncio

from msgspec.structs import replace

from waypost._apps.file import environments
from waypost._apps.file.files import read_program
from waypost._apps.file.local_programs import LocalProgram, on_this_machine, port_in_table
from waypost._apps.file.options import OptionValues, for_program_in_file
from waypost._apps.file.programs import FileProgram
from waypost._apps.run.invocation import Invocation
from waypost._apps.run.process import run_program
from waypost._apps.run.supervisor import check_in_child
from waypost.errors import Invalid
lazy from waypost._apps.file.program_checks import value_as_code
lazy from waypost._apps.run.runs import recorder_for
lazy from waypost._apps.run.standing import may_start
lazy from waypost._base.net.free_ports import free_ports
lazy from waypost._client.lifecycle.server import Events
lazy from waypost._client.settings.namespace import chosen_namespace


def run_from_file(file: Path, invocation: Invocation, make_printer: Callable[[], Events]) -> int:
    """Run a program of a file to its end, and return its exit code."""
    written = read_named_program(file, invocation)
    invocation = invocation._replace(namespace=written.namespace or invocation.namespace)

    confirmation = invocation.confirmation
    if confirmation is not None and not _may_start(written, confirmation, invocation.server):
        return 0

    with _recording_errors(written, invocation):
        program = local_program(written, invocation.flags)
        if invocation.command:
            program = replace(program, command=tuple(invocation.command))

        # A deploy checks each new release, and a unit that it has accepted must start again.
        if not invocation.is_deployed and (error := value_as_code(program, os.environ)):
            raise Invalid(error, field="command")

    invocation = invocation._replace(file_entry=program)
    with _recording_errors(written, invocation), _naming_keys():
        return run_program(invocation, make_printer)


def read_named_program(file: Path, invocation: Invocation) -> FileProgram:
    """Return a program of a file, in the environment (such as staging) that --namespace selects."""
    program = read_program(file, invocation.name or "")
    if program.namespace and invocation.namespace is None:
        # $WAYPOST_NAMESPACE does not select an environment. If it names another namespace than the
        # file does, raise an error, because the program would run in production unexpectedly.
        shell_namespace, _source = chosen_namespace()
        environments.refuse_ambient(shell_namespace or "", program.namespace)
    return environments.program_in(program, invocation.namespace or "")


def local_program(written: FileProgram, flags: OptionValues) -> LocalProgram:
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


@contextmanager
def _recording_errors(program: FileProgram, invocation: Invocation) -> Generator[None]:
    """Record a failed run of a worker or a job in the registry if the block raises."""
    try:
        yield
    except Exception:
        if program.kind != "service":
            recorder_for(program, invocation).record_error()
        raise
