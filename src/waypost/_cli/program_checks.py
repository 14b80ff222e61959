"""Finds the mistakes that would keep a program of a file from starting on this machine."""

import os
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from waypost._cli.apply.local_programs import (
    LocalProgram,
    fixed_port,
    on_this_machine,
)
from waypost._cli.apply.programs import FileProgram
from waypost._cli.option_rules import enforce_rules
from waypost._cli.run.command import run
from waypost._cli.run.register import settings_of
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import VARIABLES
from waypost._os.terminal import sentence
from waypost.errors import Invalid

_PROBE_S: Final = 0.2
"""The timeout for a connection on loopback. Windows would take 2 s to refuse one."""
_ANY_PORT: Final = "1"
"""Stands for ``$PORT`` until a replica has its own."""
_SET_AT_START: Final = "PORT", "PYTHONPATH", "WAYPOST", "WAYPOST_SERVICE", *VARIABLES
"""The variables that a program may get from Waypost, whose values are not known in advance."""


def checked_program(written: FileProgram, owners: dict[int, str]) -> LocalProgram:
    """Fill in a program's variables, or raise ``Invalid`` unless its options and command are valid.

    ``owners`` has the place of each fixed port of the other programs, and gets those of this one.
    """
    port = {"PORT": fixed_port(written) or _ANY_PORT} if written.kind == "service" else {}
    program = on_this_machine(written, port)
    _check_options(program)
    if (name := executable_of(program)) and not shutil.which(name):
        fix = (
            "Build it, or correct the path."
            if Path(name).is_absolute()
            else "Install it, or check $PATH."
        )
        raise program.invalid("command", f"Cannot find the program {name!r}. {fix}")
    if program.replicas > 1 and "id" in program.options:
        raise program.invalid("id", "Each replica needs its own id. Remove the key.")
    if program.replicas > 1 and program.table.data:
        raise program.invalid("data", "Several replicas cannot share the folder. Remove replicas.")
    for key, number in fixed_ports(program, is_local=True):
        _check_port(program, key, number, owners)
    return program


def _check_options(program: LocalProgram) -> None:
    """Let ``waypost run`` parse the options, and spell its errors as the file does."""
    enforce_rules(run, "run")
    if program.options["upstream"] or program.options.get("mtls"):
        require_proxy()
    try:
        with run.make_context("run", ["--file", str(program.file), program.name]) as context:
            if program.kind == "service":
                unrelated = "name", "command", "program", "upstream"
                settings_of(
                    program.name, {k: v for k, v in context.params.items() if k not in unrelated}
                )
    except click.UsageError as error:
        key = ""
        if isinstance(error, click.BadParameter):
            key = error.param.opts[0] if error.param else str(error.param_hint)
        raise program.invalid(_as_keys(key), _as_keys(sentence(error.message))) from None
    except Invalid as error:
        key = error.field if error.field in program.options else ""
        raise program.invalid(key, _as_keys(error.message)) from None


def _as_keys(text: str) -> str:
    text = re.sub(r"--upstream(?![\w-])", "upstreams", text)
    return re.sub(r"--([a-z][a-z-]*)", lambda option: option[1].replace("-", "_"), text)


def executable_of(program: LocalProgram) -> str:
    """Return the path or the name of a command's program, or "" if the table has its own PATH."""
    known = {**dict.fromkeys(_SET_AT_START, ""), **os.environ, "PWD": str(program.directory)}
    if program.table.data:
        known["STATE_DIRECTORY"] = str(program.data_folder)
    known |= program.upstreams
    name = program.expanded_command(known | program.expanded_env(known))[0]
    if Path(name).name != name:
        return str(program.directory / name)
    return "" if "PATH" in program.table.env else name


def fixed_ports(program: LocalProgram, *, is_local: bool = False) -> Iterator[tuple[str, int]]:
    """Yield each fixed port with its key. Only other machines need a fixed ``mtls_port``."""
    for key in "port", "ready_port", *(() if is_local else ("mtls_port",)):
        if port := int(program.options.get(key, 0)):
            yield key, port
    for text in program.options["upstream"]:
        if ":" in text:
            port = text.rpartition(":")[2]
            yield f"upstreams.{port}", int(port)


def _check_port(program: LocalProgram, key: str, port: int, owners: dict[int, str]) -> None:
    fix = {
        "port": "Remove the key, and let the program listen on $PORT.",
        "ready_port": "Pass it to 'waypost run' instead.",
    }.get(key, "Give the program the address in a variable instead.")
    if program.replicas > 1:
        raise program.invalid(key, f"Several replicas cannot share the port {port}. {fix}")
    if (owner := owners.setdefault(port, place := f"{program.place}.{key}")) != place:
        raise program.invalid(key, f"The port {port} is also in {owner}. Choose another one.")


def require_free(program: LocalProgram, key: str, port: int) -> None:
    if is_in_use(port):
        message = f"The port {port} is in use. Stop the other program, or choose another port."
        raise program.invalid(key, message)


def is_in_use(port: int) -> bool:
    """Return True if a program listens on a port of loopback."""
    with socket.socket() as probe:
        probe.settimeout(_PROBE_S)
        return probe.connect_ex(("127.0.0.1", port)) == 0
