"""A program of ``services.toml`` as it runs on this machine, with the values of its variables.

The values in a program's table may use variables, as in ``replicas = "${N:-2}"``. So may its
upstreams, each of which is a fixed port or a variable::

    [services.web.run.upstreams]
    9000 = "orders"
    CARTS_URL = "${CARTS:-http://carts.waypost}"

An address normally names a service, and leads through the proxy. In the second line, that is only
the default of the variable CARTS. If a machine sets CARTS to "https://carts.example.com", the
upstream leads outside Waypost, and bypasses the proxy.
"""

from collections.abc import Collection, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import msgspec

from waypost._apps.file import variables
from waypost._apps.file.env_file import read_env_file
from waypost._apps.file.options import (
    TIMED_OUT,
    OptionValues,
    timeout_failure,
    validate_options,
    value_of,
    without_empty,
)
from waypost._apps.file.programs import (
    SINGLETON_REPLICAS,
    FileProgram,
    option_texts,
    parse_texts,
)
from waypost._apps.file.saved_variables import is_saved, read_saved
from waypost._apps.file.schedules import check_schedule
from waypost._apps.file.shell_scripts import ExpandedCommand, expanded_command
from waypost._apps.file.upstreams import names_a_service, outside_host, services_of_upstreams
from waypost._apps.file.variables import Environment
from waypost._apps.proxy.outbound.upstreams import services_in
from waypost._base.protocol.native.applications import MACHINE_REPLICAS_MAX
from waypost.errors import Invalid

# The time for a service's own shutdown after a drain that has taken all of its time. With the
# default drain, the sum is about the 30 s that Kubernetes allows.
_SHUTDOWN_S: Final = 5.0

# How long `waypost run` may take to send its last reports after a worker or a job has ended.
_EXIT_S: Final = 1.0


class _Scope:
    """A program and its variables, in three layers. A later layer wins over an earlier one.

    1. ``from_env_file``: The variables that the table needs from the ``.env`` file.
    2. ``environment``: The variables of the program's process.
    3. ``added``: The variables that Waypost derives from the table, such as PWD.
    """

    def __init__(
        self,
        program: FileProgram,
        from_env_file: dict[str, str],
        environment: Environment,
        added: Environment | None = None,
    ) -> None:
        self.program = program
        self.from_env_file = from_env_file
        self.environment = environment
        self._added = added or {}

        # The variables of all layers together.
        self.values = {**from_env_file, **environment, **self._added}

    @classmethod
    def load(cls, program: FileProgram, environment: Environment, names: Collection[str]) -> Self:
        """Create a scope, and take those of the ``names`` from ``.env`` that are not set."""
        missing = {name for name in names if name not in environment}
        if not missing:
            return cls(program, {}, environment)

        if program.shipped:
            in_file: Environment = program.shipped.variables_of(program)
        else:
            read = read_saved if is_saved(program.env_file) else read_env_file
            in_file = read(program.env_file, environment)
        from_env_file = {name: in_file[name] for name in in_file if name in missing}
        return cls(program, from_env_file, environment)

    def adding(self, more: Environment) -> _Scope:
        """Return a scope with further variables in its last layer."""
        return _Scope(self.program, self.from_env_file, self.environment, {**self._added, **more})

    def adding_env_entries(self) -> _Scope:
        """Return a scope that also has the entries of the table's ``env`` that can be expanded.

        An entry is left out if it needs a variable that is not set. That is normal for an entry
        that uses the variable of an upstream, because the upstreams are expanded afterward.
        """
        entries = dict[str, str]()
        for name, text in self.program.table.env.items():
            with suppress(Invalid):
                entries[name] = variables.expanded(str(text), self.values | entries)
        return self.adding(entries)

    def expand(self, key: str, text: str) -> str:
        """Replace the variables in the value of a key, or raise ``Invalid`` for that key."""
        try:
            return variables.expanded(text, self.values, self.program.env_name)
        except Invalid as error:
            message = error.message
            lacks_port = self.program.kind != "service" and "$PORT is not set" in message
            if lacks_port and key in self.program.origins:
                message = (
                    f"Only a service has a $PORT. Give {self.program.name} its own value, or "
                    "write ${PORT:-DEFAULT}."
                )
            raise self.program.invalid(key, message) from None

    def origin_of(self, name: str) -> str:
        """Return the place where a variable is set, for messages."""
        if name in self.environment:
            return "the environment"
        return "env" if name in self.program.table.env else self.program.env_name


class OutsideAddress(NamedTuple):
    """An address that has replaced an upstream's default under ``.waypost``."""

    variable: str
    origin: str  # Where the variable is set, for messages.
    host: str  # The address's host, or "an unknown host". The rest may be a secret.


def outside_addresses(program: FileProgram, environment: Environment) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy, by key. Other variables need not be set."""
    scope = _Scope.load(program, environment, program.variable_names)
    return _find_outside_addresses(scope.adding_env_entries())


def _find_outside_addresses(scope: _Scope) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy with the variables of a scope, by key."""
    addresses = dict[str, OutsideAddress]()
    for key, text in scope.program.table.upstreams.items():
        for name in _replaceable_in(str(text)):
            value = scope.values.get(name, "").strip()
            host = outside_host(value) if value else ""
            if host:
                addresses[key] = OutsideAddress(name, scope.origin_of(name), host)
                break
    return addresses


def replaceable_variables(program: FileProgram) -> list[str]:
    """Return the variables that could replace an upstream's default with an outside address."""
    names = set[str]()
    for text in program.table.upstreams.values():
        names.update(_replaceable_in(str(text)))
    return sorted(names)


def _replaceable_in(text: str) -> list[str]:
    """Return the variables in a text whose default names a service."""
    return [name for name, default in variables.references_in(text) if names_a_service(default)]


def _upstream_arguments(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> list[str]:
    """Return the values of ``--upstream`` for the addresses that lead through the proxy.

    A fixed port is written after its service, and a variable only by its name. For the module's
    example, the result is ``["orders:9000", "CARTS_URL"]``.

    Raises:
        Invalid: An address is invalid.
    """
    _refuse_outside_fixed_ports(program, addresses, outside)
    proxied = _select_proxied(program, addresses, outside)
    _validate_addresses(program, proxied)

    arguments = list[str]()
    for key, address in proxied.items():
        is_fixed_port = key.isdecimal()
        arguments.append(f"{address}:{key}" if is_fixed_port else key)
    return arguments


def _refuse_outside_fixed_ports(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> None:
    for key in addresses:
        if key.isdecimal() and key in outside:
            message = "A fixed port leads only to a service. Pass the address in a variable."
            raise program.invalid(f"upstreams.{key}", message)


def _select_proxied(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> dict[str, str]:
    """Return the addresses that lead through the proxy.

    A host and its port may be two consecutive keys, as in DB_HOST = "db.waypost" and
    DB_PORT = "5432". The second key names no service, and is treated like the first.
    """
    proxied = dict[str, str]()
    is_latest_host_proxied = True
    for key, address in addresses.items():
        has_host = bool(program.upstream_services[key])
        if has_host:
            # An outside address can be a list of hosts, some of which are still under .waypost.
            is_latest_host_proxied = key not in outside or bool(services_in(address))
        if is_latest_host_proxied:
            proxied[key] = address
    return proxied


def _validate_addresses(program: FileProgram, proxied: Mapping[str, str]) -> None:
    try:
        services_of_upstreams(proxied)  # It raises for an address that it cannot parse.
    except Invalid as error:
        message = error.message
        if "@" in proxied[error.field.removeprefix("upstreams.")]:
            message += " In a password, write / ? # and spaces as %2F %3F %23 and %20."
        raise program.invalid(error.field, message) from None


class LocalProgram(FileProgram, frozen=True, kw_only=True):
    """A program that is ready to start, except that its proxy's ports are still unknown."""

    from_env_file: dict[str, str]  # The variables that the table names and that only .env has.
    directory: Path

    # The folder for `data = true`, which is beside the file unless systemd provides one.
    data_folder: Path

    replicas: int
    options: OptionValues
    upstreams: dict[str, str]  # The value of each variable under `upstreams`.
    outside: dict[str, OutsideAddress]  # The upstreams that bypass the proxy, by key.
    times: str  # The value of `schedule`, or "".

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
        scope = _Scope(self, self.from_env_file, environment)

        env = dict[str, str]()
        for name, text in self.table.env.items():
            env[name] = scope.adding(env).expand(f"env.{name}", str(text))
        return env

    def expanded_command(self, environment: Environment) -> ExpandedCommand:
        scope = _Scope(self, self.from_env_file, environment)
        try:
            return expanded_command(self.command, scope.values, self.env_name)
        except Invalid as error:
            raise self.invalid("command", error.message) from None


def on_this_machine(
    program: FileProgram, environment: Environment, flags: OptionValues | None = None
) -> LocalProgram:
    """Fill in the variables of a program, and check the values that depend on them.

    The ``environment`` of its process takes precedence over ``.env``, and the ``flags`` of the
    command line over the table.

    Raises:
        Invalid: A variable is not set, or a value is invalid.
    """
    flags = flags or {}
    scope = _Scope.load(program, environment, program.variable_names)

    directory = _directory_of(program, scope)
    replicas = _replicas_of(program, scope)
    options = _options_of(program, scope, flags)

    # In the remaining values, $PWD is the program's directory. The upstreams may also use the
    # entries of the table's ``env``.
    scope_in_directory = scope.adding({"PWD": str(directory)})
    upstream_scope = scope_in_directory.adding_env_entries()

    outside = _find_outside_addresses(upstream_scope)
    addresses = {
        key: upstream_scope.expand(f"upstreams.{key}", str(text))
        for key, text in program.table.upstreams.items()
    }
    if program.namespace != program.environment:  # The file itself names a namespace.
        proxied = {key: address for key, address in addresses.items() if key not in outside}
        program.require_reachable_upstreams(program.namespace, proxied)
    arguments = _upstream_arguments(program, addresses, outside)
    if arguments:
        options["upstream"] = *arguments, *options.get("upstream", ())
    _validate(program, options, flags)

    # A key that is a number is a fixed port, and not a variable.
    upstream_variables = {key: address for key, address in addresses.items() if not key.isdecimal()}
    return LocalProgram(
        **msgspec.structs.asdict(program),
        from_env_file=scope.from_env_file,
        directory=directory,
        data_folder=_data_folder_of(program, environment),
        replicas=replicas,
        options=options,
        upstreams=upstream_variables,
        outside=outside,
        times=_times_of(program, scope_in_directory),
    )


def port_in_table(program: FileProgram, environment: Environment) -> str:
    """Return the value of a program's ``port``, or "". Its other values may use it as ``$PORT``."""
    written = getattr(program.table, "port", msgspec.UNSET)
    if written is msgspec.UNSET:
        return ""

    scope = _Scope.load(program, environment, variables.names_in(str(written)))
    return scope.expand("port", str(written))


def _directory_of(program: FileProgram, scope: _Scope) -> Path:
    relative = scope.expand("directory", program.table.directory)
    directory = (program.file.parent / relative).absolute()
    if program.is_built and not directory.is_dir():
        raise program.invalid("directory", f"{directory} does not exist. Correct it.")
    return directory


def _data_folder_of(program: FileProgram, environment: Environment) -> Path:
    if provided := environment.get("STATE_DIRECTORY"):
        return Path(provided)
    return program.file.absolute().with_name(".waypost") / program.name.replace("/", ".")


def _replicas_of(program: FileProgram, scope: _Scope) -> int:
    text = scope.expand("replicas", str(program.table.replicas))
    if not (text.isdecimal() and int(text) <= MACHINE_REPLICAS_MAX):
        raise program.invalid("replicas", f"The value is invalid. Use 0 to {MACHINE_REPLICAS_MAX}.")
    if program.runs_once and not int(text):
        message = "A job without a schedule cannot be paused. Use 1, or remove the job."
        raise program.invalid("replicas", message)
    if program.is_singleton and int(text) > 1:
        raise program.invalid("replicas", SINGLETON_REPLICAS)
    return int(text)


def _times_of(program: FileProgram, scope: _Scope) -> str:
    times = scope.expand("schedule", program.schedule)
    try:
        check_schedule(times)
    except Invalid as error:
        raise program.invalid(error.field, error.message) from None
    return times


def _options_of(program: FileProgram, scope: _Scope, flags: OptionValues) -> dict[str, Any]:
    """Return the parsed options of the table, with those in ``flags`` taking precedence."""
    options = dict[str, Any]()
    if program.mtls:
        options["mtls"] = True

    for option, written in option_texts(program.table):
        if option.key in flags:  # Its variables need not be set.
            continue

        texts = [scope.expand(option.key, text) for text in written]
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
