"""Finds the mistakes in an application's file before anything starts."""

import os
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from waypost._cli.apply.files import Configuration
from waypost._cli.apply.local_programs import (
    LocalProgram,
    fixed_port,
    on_this_machine,
    outside_addresses,
)
from waypost._cli.apply.programs import FileProgram
from waypost._cli.option_rules import enforce_rules
from waypost._cli.run.command import run
from waypost._cli.run.register import settings_of
from waypost._cli.terminal import sentence, warn
from waypost._cli.up.order import Selection, called_by
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import VARIABLES
from waypost._protocol.native.declarations import key_text
from waypost.errors import Invalid, did_you_mean
from waypost.model import qualified

_PROBE_S: Final = 0.2
"""The timeout for a connection on loopback. Windows would take 2 s to refuse one."""
_ANY_PORT: Final = "1"
"""Stands for ``$PORT`` until a replica has its own."""
_SET_AT_START: Final = "PORT", "PYTHONPATH", "WAYPOST", "WAYPOST_SERVICE", *VARIABLES
"""The variables that a program may get from Waypost, whose values are not known in advance."""


def check(configuration: Configuration, selection: Selection) -> dict[str, LocalProgram]:
    """Return the programs to start, or raise ``Invalid`` unless they can run together here."""
    for written in (selection.started | selection.left_out).values():
        _check_dependencies(written, configuration)
    programs, owners = dict[str, LocalProgram](), dict[int, str]()
    for name, written in selection.started.items():
        port = {"PORT": fixed_port(written) or _ANY_PORT} if written.kind == "service" else {}
        programs[name] = program = on_this_machine(written, port)
        _check_options(program)
        _check_command(program)
        if program.replicas > 1 and "id" in program.options:
            raise program.invalid("id", "Each replica needs its own id. Remove the key.")
        for key, number in _fixed_ports(program):
            _check_port(program, key, number, owners)
    return programs


def _check_dependencies(program: FileProgram, configuration: Configuration) -> None:
    declared = [name for kind, name in configuration.entries if kind == "services"]
    for service, key in called_by(program).items():
        full = qualified(service, "")
        if full in configuration.excluded:
            warn(f"{program.name} calls {service}, which runs only in production.")
        elif "*" not in service and full not in declared:
            table = key_text(("services", service))
            fix = f" If you start it yourself, add the empty table [{table}]."
            problem = f"The file has no service {service!r}."
            raise program.invalid(key, problem + (did_you_mean(service, declared) or fix))


def refuse_outside(program: FileProgram) -> None:
    """Raise ``Invalid`` if a variable gives the program an outside address."""
    for key, (variable, origin, host) in outside_addresses(program).items():
        raise program.invalid(
            f"upstreams.{key}",
            f"${variable} from {origin} leads to {host}, outside Waypost. To use that address, add "
            f"--allow-outside. To use the default, remove the variable, or set it to nothing.",
        )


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


def _check_command(program: LocalProgram) -> None:
    known = {**dict.fromkeys(_SET_AT_START, ""), **os.environ, "PWD": str(program.directory)}
    known |= program.upstreams
    name = program.expanded_command(known | program.expanded_env(known))[0]
    if "PATH" in program.table.env:
        return
    is_path = Path(name).name != name
    if not shutil.which(str(program.directory / name) if is_path else name):
        fix = "Build it, or correct the path." if is_path else "Install it, or check $PATH."
        raise program.invalid("command", f"Cannot find the program {name!r}. {fix}")


def _fixed_ports(program: LocalProgram) -> Iterator[tuple[str, int]]:
    for key in "port", "ready_port":
        if port := program.options.get(key):
            yield key, int(port)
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
    if is_in_use(port):
        message = f"The port {port} is in use. Stop the other program, or choose another port."
        raise program.invalid(key, message)


def is_in_use(port: int) -> bool:
    """Return True if a program listens on a port of loopback."""
    with socket.socket() as probe:
        probe.settimeout(_PROBE_S)
        return probe.connect_ex(("127.0.0.1", port)) == 0
