"""Finds the mistakes that keep a program of ``services.toml`` from starting on this machine."""

import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from waypost._apps.file.local_programs import LocalProgram, on_this_machine, port_in_table
from waypost._apps.file.options import value_of
from waypost._apps.file.programs import FileProgram, unquoted_variables, variables_in
from waypost._apps.file.variables import Environment, expanded
from waypost._base.os.executables import fault_of
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import VARIABLES

# The timeout for a connection on loopback. Windows would take 2 s to refuse one.
_PROBE_S: Final = 0.2

_ANY_PORT: Final = "1"  # Stands for $PORT until a replica has its own.

# The variables that a program may get from Waypost, whose values are not known in advance.
_SET_AT_START: Final = "PYTHONPATH", "WAYPOST", "WAYPOST_SERVICE", *VARIABLES

_FIXES_OF_SHARED_PORTS: Final = {
    "port": "Remove the key, and let the program listen on $PORT.",
    "ready_port": "Pass it to 'waypost run' instead.",
}


def checked_program(
    written: FileProgram, environment: Environment, port_claims: dict[int, str]
) -> LocalProgram:
    """Fill in a program's variables, and check that its replicas can start.

    ``port_claims`` maps each fixed port to the file and the key that claim it. The function adds
    this program's ports, so pass the same dict for all programs.

    Raises:
        Invalid: The program cannot start.
    """
    if written.kind == "service":
        environment = {**environment, "PORT": port_in_table(written, environment) or _ANY_PORT}
    program = on_this_machine(written, environment)

    if "upstream" in program.options or "mtls" in program.options:
        require_proxy()
    find_executable(program, environment)

    if program.replicas > 1 and "id" in program.options:
        raise program.invalid("id", "Each replica needs its own id. Remove the key.")
    if program.replicas > 1 and program.table.data:
        raise program.invalid("data", "Several replicas cannot share the folder. Remove replicas.")

    for key, port in fixed_ports(program, is_local=True):
        _check_port(program, key, port, port_claims)
    return program


def find_executable(program: LocalProgram, environment: Environment) -> Path | None:
    """Return the file that a program's command runs.

    Returns:
        The path, or None if it cannot be known yet. That is the case before the build, and if the
        command's first word expands to nothing, or must be searched in a PATH that the table sets.

    Raises:
        Invalid: The file is missing or cannot run, or a variable of the command is not set.
    """
    known = {**dict.fromkeys(_SET_AT_START, ""), **environment, "PWD": str(program.directory)}
    may_inherit_missing_port = program.generation > 0 and program.kind != "service"
    if not may_inherit_missing_port:
        known.setdefault("PORT", "")
    if program.table.data:
        known["STATE_DIRECTORY"] = str(program.data_folder)
    known |= program.upstreams
    known |= program.expanded_env(known)
    name = program.expanded_command(known).words[0]

    if not program.is_built:
        return None

    has_directory = Path(name).name != name
    if has_directory:
        name = str(program.directory / name)
        fix = "Build it, or correct the path."
    elif name and "PATH" not in program.table.env:
        fix = "Install it, or check $PATH."
    else:
        return None

    search_path = environment.get("PATH", os.defpath)
    if fault := fault_of(name, search_path):
        raise program.invalid("command", fault)

    path = shutil.which(name, path=search_path)
    if path is None:
        raise program.invalid("command", f"Cannot find the program {name!r}. {fix}")
    return Path(path)


def ambiguous_word(program: LocalProgram, environment: Environment) -> str:
    """Return an error's text if a value in the command may be more than one text, or else "".

    Such a program can start, so this must not stop a unit or a rollback.
    """
    if error := value_as_code(program, environment):
        return error
    if not isinstance(program.table.command, str):
        return ""

    known = _known_before_start(program, environment)
    for word in unquoted_variables(program.table.command):
        if len(expanded(word, known).split()) > 1:
            return program.invalid(
                "command",
                f"The value of {word} has spaces, but no shell splits it. For one argument, write "
                f"\"{word}\" with the quotes. For several, write sh -c 'exec PROGRAM {word} ...'.",
            ).message
    return ""


def value_as_code(program: LocalProgram, environment: Environment) -> str:
    """Return an error's text if a shell in the command could run a value as code, or else ""."""
    refusal = program.expanded_command(_known_before_start(program, environment)).refusal
    return program.invalid("command", refusal).message if refusal else ""


def _known_before_start(program: LocalProgram, environment: Environment) -> dict[str, str]:
    # The values that are known only at the start, such as $PORT, have no special characters.
    names = program.variable_names | variables_in(program.command)
    known = {**dict.fromkeys(names, ""), **program.from_env_file, **environment}
    known["PWD"] = str(program.directory)
    known |= program.upstreams
    return known | program.expanded_env(known)


def fixed_ports(program: LocalProgram, *, is_local: bool = False) -> Iterator[tuple[str, int]]:
    """Yield each fixed port of a program, with the key that sets it.

    ``is_local`` leaves out ``mtls_port``. Only other machines need that port to be fixed.
    """
    keys = ("port", "ready_port") if is_local else ("port", "ready_port", "mtls_port")
    for key in keys:
        if port := program.options.get(key):
            yield key, port

    for upstream in value_of(program.options, "upstream"):
        if ":" in upstream:
            number = upstream.rpartition(":")[2]
            yield f"upstreams.{number}", int(number)


def _check_port(program: LocalProgram, key: str, port: int, claims: dict[int, str]) -> None:
    if program.replicas > 1:
        fix = _FIXES_OF_SHARED_PORTS.get(key, "Give the program the address in a variable instead.")
        raise program.invalid(key, f"Several replicas cannot share the port {port}. {fix}")

    place = f"{program.place}.{key}"
    first = claims.setdefault(port, place)
    if first != place:
        raise program.invalid(key, f"The port {port} is also in {first}. Choose another one.")


def require_free(program: LocalProgram, key: str, port: int) -> None:
    """Raise ``Invalid`` if another program listens on a fixed port."""
    if is_in_use(port):
        message = f"The port {port} is in use. Stop the other program, or choose another port."
        raise program.invalid(key, message)


def is_in_use(port: int) -> bool:
    """Return True if a program listens on a port of loopback."""
    with socket.socket() as probe:
        probe.settimeout(_PROBE_S)
        return probe.connect_ex(("127.0.0.1", port)) == 0
