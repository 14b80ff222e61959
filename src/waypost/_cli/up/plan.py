"""Finds the mistakes in an application's file before anything starts, and orders its programs."""

import os
import re
import shutil
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import click

from waypost._cli.apply.files import Configuration
from waypost._cli.apply.programs import FileProgram
from waypost._cli.option_rules import enforce_rules
from waypost._cli.run.command import run
from waypost._cli.run.register import settings_of
from waypost._cli.terminal import sentence
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import VARIABLES
from waypost._protocol.access.identities import covers_service
from waypost._protocol.native.declarations import key_text
from waypost.errors import Invalid, did_you_mean
from waypost.model import qualified

_PROBE_S: Final = 0.2
"""The timeout for a connection on loopback. Windows would take 2 s to refuse one."""
_SET_AT_START: Final = "PORT", "PWD", "PYTHONPATH", "WAYPOST", "WAYPOST_SERVICE", *VARIABLES
"""The variables that a program may get from Waypost, whose values are not known in advance."""


def check(file: Path, configuration: Configuration) -> None:
    """Raise ``Invalid`` unless all programs can run together on this machine."""
    if not configuration.programs:
        raise Invalid(f"{file} has no program. Add a table [services.NAME.run] with a command.")
    declared = [name for kind, name in configuration.entries if kind == "services"]
    owners = dict[int, str]()
    for program in configuration.programs.values():
        for service, key in program.dependencies.items():
            if "*" not in service and qualified(service, "") not in declared:
                table = key_text(("services", service))
                fix = f" If you start it yourself, add the empty table [{table}]."
                problem = f"The file has no service {service!r}."
                raise program.invalid(key, problem + (did_you_mean(service, declared) or fix))
        _check_options(file, program)
        _check_command(program)
        if program.replicas > 1 and "id" in program.options:
            raise program.invalid("id", "Each replica needs its own id. Remove the key.")
        for key, port in _fixed_ports(program):
            _check_port(program, key, port, owners)


def prerequisites(programs: Mapping[str, FileProgram]) -> dict[str, set[str]]:
    """Return the programs that must be ready before each one. A cycle starts together."""
    services = [name for name, program in programs.items() if program.kind == "service"]

    def reachable(name: str) -> set[str]:
        found = [name]
        for each in found:
            called = {e for e in services if covers_service(programs[each].dependencies, e)}
            found += called.difference(found)
        return set(found)

    reached = {name: reachable(name) for name in programs}
    return {name: {e for e in others if name not in reached[e]} for name, others in reached.items()}


def _check_options(file: Path, program: FileProgram) -> None:
    """Let ``waypost run`` parse the options, and spell its errors as the file does."""
    enforce_rules(run, "run")
    if program.options["upstream"] or program.options.get("mtls"):
        require_proxy()
    try:
        with run.make_context("run", ["--file", str(file), program.name]) as context:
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


def _check_command(program: FileProgram) -> None:
    program.require_directory()
    known = {**dict.fromkeys(_SET_AT_START, ""), **os.environ}
    known |= program.expanded_upstreams(known)
    program.expanded_command(known | program.expanded_env(known))
    name = program.command[0]
    if "$" in name or "PATH" in program.env:
        return
    is_path = Path(name).name != name
    if not shutil.which(str(program.directory / name) if is_path else name):
        fix = "Build it, or correct the path." if is_path else "Install it, or check $PATH."
        raise program.invalid("command", f"Cannot find the program {name!r}. {fix}")


def _fixed_ports(program: FileProgram) -> Iterator[tuple[str, int]]:
    for key in "port", "ready_port":
        if port := program.options.get(key):
            yield key, port
    for text in program.options["upstream"]:
        if ":" in text:
            port = text.rpartition(":")[2]
            yield f"upstreams.{port}", int(port)


def _check_port(program: FileProgram, key: str, port: int, owners: dict[int, str]) -> None:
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
