"""A program of a file as it runs on this machine, with the values of its variables."""

import os
import re
from collections.abc import Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from waypost._cli.apply import variables
from waypost._cli.apply.programs import FileProgram, options_in, services_of_upstreams
from waypost._cli.apply.tables import OPTIONS, REPLICAS_MAX
from waypost._cli.options import duration
from waypost._lifecycle.settings import DRAIN_S, LINGER_S
from waypost._proxy.outbound.upstreams import services_in
from waypost.errors import Invalid

_HOST: Final = re.compile(
    r"(?:^|,)(?:[\w+.:-]+://(?:[^/?#]*@)?/?)?([\w.-]+|\[[\da-f:]+\])(?::\d+)?(?=[/?#,;]|$)(?![^,?]*@)"
    r"|\bhost(?:addr)?=([\w./-]+)",
    re.IGNORECASE,
)
"""Matches each host in a list of URLs or of HOST:PORT, or in libpq's format, but no password."""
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
        known, env = {**self.from_env_file, **known}, dict[str, str]()
        for name, text in self.table.env.items():
            env[name] = _expanded(self, f"env.{name}", str(text), known | env)
        return env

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
    upstreams, options["upstream"] = _upstreams_of(program, known)
    return LocalProgram(
        **msgspec.structs.asdict(program),
        given=given,
        from_env_file=from_env_file,
        directory=directory,
        replicas=int(replicas),
        options=options,
        upstreams=upstreams,
        outside=_outside_addresses(program, known),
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


def replaceable_variables(program: FileProgram) -> list[str]:
    """Return the variables that could replace an upstream's default with an outside address."""
    texts = map(str, program.table.upstreams.values())
    found = (each for text in texts for each in variables.references_in(text))
    return sorted({name for name, default in found if _names_a_service(default)})


def _from_env_file(program: FileProgram, given: Mapping[str, str]) -> dict[str, str]:
    names = program.variable_names.difference(given)
    return variables.read_env_file(program.file.with_name(variables.ENV_FILE), names)


def _expanded(program: FileProgram, key: str, text: str, known: Mapping[str, str]) -> str:
    try:
        return variables.expanded(text, known)
    except Invalid as error:
        raise program.invalid(key, error.message) from None


def _option(program: FileProgram, key: str, written: Any, known: Mapping[str, str]) -> Any:
    """Return an option's value for click, which converts strings. Empty strings are omitted."""
    if key == "meta":
        pairs = written.items()
        return [f"{name}={_expanded(program, key, str(text), known)}" for name, text in pairs]
    if OPTIONS[key].multiple:
        texts = [written] if isinstance(written, str) else written
        return [value for each in texts if (value := _expanded(program, key, each, known))]
    return _expanded(program, key, written, known) if isinstance(written, str) else written


def _with_env(program: FileProgram, known: Mapping[str, str]) -> dict[str, str]:
    """Add the entries of ``env`` that depend neither on an upstream nor on an unset variable."""
    known = dict(known)
    for name, text in program.table.env.items():
        with suppress(Invalid):
            known[name] = variables.expanded(str(text), known)
    return known


def _upstreams_of(
    program: FileProgram, known: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    outside, known = _outside_addresses(program, known), _with_env(program, known)
    values = {
        key: _expanded(program, f"upstreams.{key}", str(text), known)
        for key, text in program.table.upstreams.items()
    }
    named = {key: value for key, value in values.items() if not key.isdecimal()}
    return named, _proxied(program, values, outside)


def _outside_addresses(program: FileProgram, known: Mapping[str, str]) -> dict[str, OutsideAddress]:
    found, known = dict[str, OutsideAddress](), _with_env(program, known)
    for key, text in program.table.upstreams.items():
        for name, default in variables.references_in(str(text)):
            if not _names_a_service(default) or not (value := known.get(name, "").strip()):
                continue
            hosts = [first or second for first, second in _HOST.findall(value)]
            if others := [each for each in hosts if not _names_a_service(each)]:
                found.setdefault(key, OutsideAddress(name, _origin_of(name, program), others[0]))
            elif not _names_a_service(value):
                found.setdefault(
                    key, OutsideAddress(name, _origin_of(name, program), "an unknown host")
                )
    return found


def _origin_of(name: str, program: FileProgram) -> str:
    if name in os.environ:
        return "the environment"
    return "env" if name in program.table.env else variables.ENV_FILE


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
            is_proxied = key not in outside or bool(services_in(value))
        if is_proxied:
            proxied[key] = value
    try:
        services_of_upstreams(proxied)
    except Invalid as error:
        is_url = "@" in values[error.field.removeprefix("upstreams.")]
        hint = " In a password, write / ? # and spaces as %2F %3F %23 and %20." if is_url else ""
        raise program.invalid(error.field, error.message + hint) from None
    return [f"{value}:{key}" if key.isdecimal() else key for key, value in proxied.items()]
