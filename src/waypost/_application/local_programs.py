"""A program of a file as it runs on this machine, with the values of its variables.

An *upstream* is a key of the table ``upstreams``: a variable, or a fixed port, with an address that
the program calls. The address normally names a service, and leads through the proxy. It is an
*outside* address if a variable has replaced it with one that bypasses the proxy. In this module,
``known`` holds the variables that a value may use.
"""

from collections.abc import Collection, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from waypost._application import variables
from waypost._application.options import (
    TIMED_OUT,
    OptionValues,
    timeout_failure,
    validate_options,
    value_of,
    without_empty,
)
from waypost._application.programs import (
    FileProgram,
    check_schedule,
    option_texts,
    parse_texts,
)
from waypost._application.upstreams import names_a_service, outside_host, services_of_upstreams
from waypost._application.variables import Environment
from waypost._protocol.native.applications import MACHINE_REPLICAS_MAX
from waypost._proxy.outbound.upstreams import services_in
from waypost.errors import Invalid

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

    from_env_file: dict[str, str]
    """The variables that the table names and that only ``.env`` has."""
    directory: Path
    data_folder: Path
    """The folder for ``data = true``, which is beside the file unless systemd provides one."""
    replicas: int
    options: OptionValues
    upstreams: dict[str, str]
    """The value of each variable under ``upstreams``."""
    outside: dict[str, OutsideAddress]
    """The upstreams that bypass the proxy, by key."""
    times: str
    """The value of ``schedule``, or ""."""

    @property
    def drain_s(self) -> float:
        return float(value_of(self.options, "drain"))

    @property
    def stop_s(self) -> float:
        """How long ``waypost run`` may take to stop, after which it is killed."""
        if self.kind != "service":
            return self.drain_s + _EXIT_S
        return self.drain_s + float(value_of(self.options, "linger")) + _SHUTDOWN_S

    def timeout_ending(self, exit_code: int | None, age_s: float) -> str:
        """Describe the end of a ``waypost run`` if the timeout has caused it, or return ""."""
        timeout_s = self.options.get("timeout")
        # The age is needed because the job itself may use the same exit code.
        if timeout_s and exit_code == TIMED_OUT and age_s >= timeout_s:
            return timeout_failure(timeout_s)
        return ""

    def expanded_env(self, environment: Environment) -> dict[str, str]:
        """Return the table's variables, each of which can use those before it."""
        known = {**self.from_env_file, **environment}

        env = dict[str, str]()
        for name, text in self.table.env.items():
            env[name] = _expanded(self, f"env.{name}", str(text), known | env)
        return env

    def expanded_command(self, environment: Environment) -> tuple[str, ...]:
        known = {**self.from_env_file, **environment}
        return tuple(_expanded(self, "command", word, known) for word in self.command)


def on_this_machine(
    program: FileProgram, environment: Environment, flags: OptionValues | None = None
) -> LocalProgram:
    """Fill in the variables of a program, and check the values that depend on them.

    Args:
        program: The program as it is written.
        environment: The variables of its process, which take precedence over ``.env``.
        flags: The options of the command line, which take precedence over the table.

    Raises:
        Invalid: A variable is not set, or a value is invalid.
    """
    flags = flags or {}
    from_env_file = _from_env_file(program, program.variable_names, environment)
    known = {**from_env_file, **environment}

    directory = _directory_of(program, known)
    replicas = _replicas_of(program, known)
    options = _options_of(program, known, flags)

    known["PWD"] = str(directory)
    outside = _outside_addresses(program, known, environment)
    upstreams = _upstreams_of(program, known)
    if proxied := _proxied(program, upstreams, outside):
        options["upstream"] = *proxied, *options.get("upstream", ())
    _validate(program, options, flags)

    upstream_variables = {key: value for key, value in upstreams.items() if not key.isdecimal()}
    return LocalProgram(
        **msgspec.structs.asdict(program),
        from_env_file=from_env_file,
        directory=directory,
        data_folder=_data_folder_of(program, environment),
        replicas=replicas,
        options=options,
        upstreams=upstream_variables,
        outside=outside,
        times=_times_of(program, known),
    )


def fixed_port(program: FileProgram, environment: Environment) -> str:
    """Return the value of a program's ``port``, or "". Its other values may use it as ``$PORT``."""
    written = getattr(program.table, "port", msgspec.UNSET)
    if written is msgspec.UNSET:
        return ""

    from_env_file = _from_env_file(program, variables.names_in(str(written)), environment)
    return _expanded(program, "port", str(written), {**from_env_file, **environment})


def outside_addresses(program: FileProgram, environment: Environment) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy, by key. Other variables need not be set."""
    from_env_file = _from_env_file(program, program.variable_names, environment)
    return _outside_addresses(program, {**from_env_file, **environment}, environment)


def replaceable_variables(program: FileProgram) -> list[str]:
    """Return the variables that could replace an upstream's default with an outside address."""
    names = set[str]()
    for text in program.table.upstreams.values():
        names.update(_replaceable_in(str(text)))
    return sorted(names)


def _replaceable_in(text: str) -> list[str]:
    """Return the variables in a text whose default names a service."""
    return [name for name, default in variables.references_in(text) if names_a_service(default)]


def _from_env_file(
    program: FileProgram, names: Collection[str], environment: Environment
) -> dict[str, str]:
    """Return the values in ``.env`` of those names that the environment lacks."""
    missing = {name for name in names if name not in environment}
    if not missing:
        return {}

    values = variables.read_env_file(program.env_file, environment)
    return {name: value for name, value in values.items() if name in missing}


def _expanded(program: FileProgram, key: str, text: str, known: Environment) -> str:
    try:
        return variables.expanded(text, known, program.env_file.name)
    except Invalid as error:
        raise program.invalid(key, error.message) from None


def _directory_of(program: FileProgram, known: Environment) -> Path:
    relative = _expanded(program, "directory", program.table.directory, known)
    directory = (program.file.parent / relative).absolute()
    if not directory.is_dir():
        raise program.invalid("directory", f"{directory} does not exist. Correct it.")
    return directory


def _data_folder_of(program: FileProgram, environment: Environment) -> Path:
    if provided := environment.get("STATE_DIRECTORY"):
        return Path(provided)
    return program.file.absolute().with_name(".waypost") / program.name.replace("/", ".")


def _replicas_of(program: FileProgram, known: Environment) -> int:
    text = _expanded(program, "replicas", str(program.table.replicas), known)
    if not (text.isdecimal() and 1 <= int(text) <= MACHINE_REPLICAS_MAX):
        raise program.invalid("replicas", f"The value is invalid. Use 1 to {MACHINE_REPLICAS_MAX}.")
    return int(text)


def _times_of(program: FileProgram, known: Environment) -> str:
    times = _expanded(program, "schedule", program.schedule, known)
    try:
        check_schedule(times)
    except Invalid as error:
        raise program.invalid(error.field, error.message) from None
    return times


def _options_of(program: FileProgram, known: Environment, flags: OptionValues) -> dict[str, Any]:
    """Return the parsed options of the table, with those in ``flags`` taking precedence."""
    options = dict[str, Any]()
    if program.mtls:
        options["mtls"] = True

    for option, written in option_texts(program.table):
        if option.key in flags:  # Its variables need not be set.
            continue

        texts = [_expanded(program, option.key, text, known) for text in written]
        if option.type.is_path:
            texts = [str(program.file.parent / text) for text in texts if text]

        try:
            options |= parse_texts(option, texts)
        except Invalid as error:
            raise program.invalid(option.key, error.message) from None

    return without_empty({**options, **flags})


def _validate(program: FileProgram, options: OptionValues, flags: OptionValues) -> None:
    # Outside addresses may have replaced all upstreams, so that the option is missing here. That is
    # no mistake in the table, so the validation treats the option's value as unknown.
    unknown = ["upstream"] if program.table.upstreams else []

    try:
        validate_options(options, has_name=True, flags=flags, unknown=unknown)
    except Invalid as error:
        if error.field in flags:
            raise
        raise program.invalid(error.field, error.message) from None


def _with_env(program: FileProgram, known: Environment) -> dict[str, str]:
    """Return ``known`` together with the entries of ``env`` that can already be expanded.

    An entry is left out if it needs a variable that is not in ``known``. That is normal for an
    entry that uses the variable of an upstream, because the upstreams are expanded afterward.
    """
    known = dict(known)
    for name, text in program.table.env.items():
        with suppress(Invalid):
            known[name] = variables.expanded(str(text), known)
    return known


def _upstreams_of(program: FileProgram, known: Environment) -> dict[str, str]:
    known = _with_env(program, known)
    return {
        key: _expanded(program, f"upstreams.{key}", str(text), known)
        for key, text in program.table.upstreams.items()
    }


def _outside_addresses(
    program: FileProgram, known: Environment, environment: Environment
) -> dict[str, OutsideAddress]:
    known = _with_env(program, known)

    addresses = dict[str, OutsideAddress]()
    for key, text in program.table.upstreams.items():
        for name in _replaceable_in(str(text)):
            value = known.get(name, "").strip()
            host = outside_host(value) if value else ""
            if host:
                addresses[key] = OutsideAddress(name, _origin_of(name, program, environment), host)
                break
    return addresses


def _origin_of(name: str, program: FileProgram, environment: Environment) -> str:
    if name in environment:
        return "the environment"
    return "env" if name in program.table.env else program.env_file.name


def _proxied(program: FileProgram, values: Mapping[str, str], outside: Container[str]) -> list[str]:
    """Return the values of ``--upstream``, or raise ``Invalid``."""
    proxied = dict[str, str]()
    is_proxied = True
    for key, value in values.items():
        if key.isdecimal() and key in outside:
            message = "A fixed port leads only to a service. Pass the address in a variable."
            raise program.invalid(f"upstreams.{key}", message)

        # With DB_HOST = "db.waypost" and DB_PORT = "5432", the second key names no service. The
        # port must be treated like its host, so ``is_proxied`` keeps its value from DB_HOST.
        if program.upstream_services[key]:
            # An outside address can be a list of hosts, some of which are still under .waypost.
            is_proxied = key not in outside or bool(services_in(value))
        if is_proxied:
            proxied[key] = value

    try:
        services_of_upstreams(proxied)
    except Invalid as error:
        message = error.message
        if "@" in values[error.field.removeprefix("upstreams.")]:
            message += " In a password, write / ? # and spaces as %2F %3F %23 and %20."
        raise program.invalid(error.field, message) from None

    arguments = list[str]()
    for key, value in proxied.items():
        is_fixed_port = key.isdecimal()
        arguments.append(f"{value}:{key}" if is_fixed_port else key)
    return arguments
