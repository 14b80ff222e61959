"""A program of a file as it runs on this machine, with the values of its variables."""

import os
import re
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from waypost._cli.apply import variables
from waypost._cli.apply.programs import FileProgram, options_in, services_of_upstreams
from waypost._cli.apply.tables import OPTIONS, REPLICAS_MAX
from waypost._cli.options import duration
from waypost._lifecycle.settings import DRAIN_S, LINGER_S
from waypost.errors import Invalid

_HOST: Final = re.compile(
    r"^(?:[\w+.:-]+://(?:[^/?#]*@)?/?)?([\w.-]+|\[[\da-f:]+\])(?::\d+)?(?:[/?#,;]|$)(?!.*@)"
    r"|\bhost=([\w./-]+)",
    re.IGNORECASE,
)
"""Matches the host in a URL, in HOST:PORT or in libpq's format, but no part of a password."""
_SHUTDOWN_S: Final = 5.0
"""The time for a service's own shutdown after a drain that has taken all of its time.

With the default drain, the sum is about the 30 s that Kubernetes allows.
"""
_EXIT_S: Final = 1.0
"""How long ``waypost run`` may take to send its last reports after a worker or a job has ended."""


class OutsideAddress(NamedTuple):
    """An address that has replaced an upstream's default under ``.waypost``."""

    variable: str
    origin: str
    """Where the variable is set, for messages."""
    host: str
    """The address's host, or "an unknown host". The rest may be a secret."""


class LocalProgram(FileProgram, frozen=True, kw_only=True):
    """A program that is ready to start, except that its proxy's ports are still unknown."""

    given: Mapping[str, str]
    """The variables that Waypost sets."""
    from_env_file: dict[str, str]
    """The variables that the table names and that only ``.env`` has."""
    directory: Path
    replicas: int
    options: dict[str, Any]
    """The values for the parameters of ``waypost run``."""
    upstreams: dict[str, str]
    """The value of each variable under ``upstreams``."""
    outside: dict[str, OutsideAddress]
    """The upstreams that bypass the proxy, by key."""
    times: str
    """The value of ``schedule``, or ""."""

    @property
    def drain_s(self) -> float:
        return duration(self.options.get("drain", DRAIN_S))

    @property
    def stop_s(self) -> float:
        """How long ``waypost run`` may take to stop, after which it is killed."""
        if self.kind != "service":
            return self.drain_s + _EXIT_S
        return self.drain_s + duration(self.options.get("linger", LINGER_S)) + _SHUTDOWN_S

    @property
    def data_folder(self) -> Path:
        """The folder for ``data = true``, which is beside the file unless systemd provides one."""
        beside = self.file.absolute().with_name(".waypost") / self.name.replace("/", ".")
        return Path(os.environ.get("STATE_DIRECTORY") or beside)

    def expanded_env(self, known: Mapping[str, str]) -> dict[str, str]:
        """Return the table's variables, each of which can use those before it."""
        return _env_of(self, {**self.from_env_file, **known})

    def expanded_command(self, known: Mapping[str, str]) -> tuple[str, ...]:
        known = {**self.from_env_file, **known}
        return tuple(_expanded(self, "command", word, known) for word in self.command)


def on_this_machine(
    program: FileProgram, given: Mapping[str, str], overridden: Container[str] = ()
) -> LocalProgram:
    """Fill in the variables of a program, or raise ``Invalid``.

    Args:
        program: The program as it is written.
        given: The variables that Waypost sets, which take precedence over the environment.
        overridden: The parameters of ``waypost run`` whose values in the table are not needed.
    """
    from_env_file = _from_env_file(program, given)
    known, folder = {**from_env_file, **os.environ, **given}, program.file.parent
    options: dict[str, Any] = {"mtls": True} if program.mtls else {}
    for key, written in options_in(program.table):
        name = str(OPTIONS[key].name)
        if name not in overridden and (value := _option(program, key, written, known)) != "":
            options[name] = str(folder / value) if key == "upstream_ca" else value
    directory = (
        folder / _expanded(program, "directory", program.table.directory, known)
    ).absolute()
    if not directory.is_dir():
        raise program.invalid("directory", f"{directory} does not exist. Correct it.")
    replicas = _expanded(program, "replicas", str(program.table.replicas), known)
    if not (replicas.isdecimal() and 1 <= int(replicas) <= REPLICAS_MAX):
        raise program.invalid("replicas", f"The value is invalid. Use 1 to {REPLICAS_MAX}.")
    known["PWD"] = str(directory)
    outside, values = _outside_addresses(program, known), _upstream_values(program, known)
    options["upstream"] = _proxied(program, values, outside)
    return LocalProgram(
        **msgspec.structs.asdict(program),
        given=given,
        from_env_file=from_env_file,
        directory=directory,
        replicas=int(replicas),
        options=options,
        upstreams={key: value for key, value in values.items() if not key.isdecimal()},
        outside=outside,
        times=_expanded(program, "schedule", program.schedule, known),
    )


def fixed_port(program: FileProgram) -> str:
    """Return the value of a program's ``port``, or "". Its other values may use it as ``$PORT``."""
    written = str(dict(options_in(program.table)).get("port", ""))
    names = (name for name, _ in variables.references_in(written))
    known = variables.read_env_file(program.file.with_name(variables.ENV_FILE), names)
    return _expanded(program, "port", written, {**known, **os.environ})


def outside_addresses(program: FileProgram) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy, by key. Other variables need not be set."""
    return _outside_addresses(program, {**_from_env_file(program, {}), **os.environ})


def _from_env_file(program: FileProgram, given: Mapping[str, str]) -> dict[str, str]:
    names = program.variable_names.difference(given)
    return variables.read_env_file(program.file.with_name(variables.ENV_FILE), names)


def _expanded(program: FileProgram, key: str, text: str, known: Mapping[str, str]) -> str:
    try:
        return variables.expanded(text, known)
    except Invalid as error:
        raise program.invalid(key, error.message) from None


def _env_of(program: FileProgram, known: Mapping[str, str]) -> dict[str, str]:
    env = dict[str, str]()
    for name, text in program.table.env.items():
        env[name] = _expanded(program, f"env.{name}", str(text), {**known, **env})
    return env


def _option(program: FileProgram, key: str, written: Any, known: Mapping[str, str]) -> Any:
    """Return an option's value for click, which converts strings. Empty strings are omitted."""
    if key == "meta":
        pairs = written.items()
        return [f"{name}={_expanded(program, key, str(text), known)}" for name, text in pairs]
    if OPTIONS[key].multiple:
        texts = [written] if isinstance(written, str) else written
        return [value for each in texts if (value := _expanded(program, key, each, known))]
    return _expanded(program, key, written, known) if isinstance(written, str) else written


def _upstream_values(program: FileProgram, known: Mapping[str, str]) -> dict[str, str]:
    written = {key: str(text) for key, text in program.table.upstreams.items()}
    used = {name for text in written.values() for name, _ in variables.references_in(text)}
    if used & program.table.env.keys():  # Other entries of env may depend on the upstreams.
        known = {**known, **_env_of(program, {**known, **written})}
    return {
        key: _expanded(program, f"upstreams.{key}", text, known) for key, text in written.items()
    }


def _outside_addresses(program: FileProgram, known: Mapping[str, str]) -> dict[str, OutsideAddress]:
    found = dict[str, OutsideAddress]()
    for key, text in program.table.upstreams.items():
        for name, default in variables.references_in(str(text)):
            if not _names_a_service(default) or not (value := known.get(name, "").strip()):
                continue
            if _names_a_service(value):
                break  # Variables inside the default are not used.
            origin = "the environment" if name in os.environ else variables.ENV_FILE
            match = _HOST.search(value)
            host = (match[1] or match[2]) if match else "an unknown host"
            found.setdefault(key, OutsideAddress(name, origin, host))
    return found


def _names_a_service(text: str) -> bool:
    return bool(re.search(r"\.waypost\.?(?![\w.@-])", text, re.IGNORECASE))


def _proxied(program: FileProgram, values: Mapping[str, str], outside: Container[str]) -> list[str]:
    """Return the values of ``--upstream``, or raise ``Invalid``."""
    proxied, is_proxied = dict[str, str](), True
    for key, value in values.items():
        if key.isdecimal() and key in outside:
            message = "A fixed port leads only to a service. Pass the address in a variable."
            raise program.invalid(f"upstreams.{key}", message)
        if program.upstream_services[key]:  # A port follows the variable with its host.
            is_proxied = key not in outside or _names_a_service(value)
        if is_proxied:
            proxied[key] = value
    try:
        services_of_upstreams(proxied)
    except Invalid as error:
        is_url = "@" in values[error.field.removeprefix("upstreams.")]
        hint = " In a password, write / ? # and spaces as %2F %3F %23 and %20." if is_url else ""
        raise program.invalid(error.field, error.message + hint) from None
    return [f"{value}:{key}" if key.isdecimal() else key for key, value in proxied.items()]
