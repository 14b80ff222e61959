"""A program of ``services.toml`` as it runs on this machine, with the values of its variables.

The values in a program's table may use variables, as in ``replicas = "${N:-2}"``. A ``Scope`` holds
the variables and expands the values. An *upstream* is an address that the program calls, normally
through the proxy (see ``local_upstreams``).
"""

from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._application import variables
from waypost._application.local_upstreams import (
    OutsideAddress,
    expand_addresses,
    find_outside_addresses,
    upstream_arguments,
)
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
    option_texts,
    parse_texts,
)
from waypost._application.schedules import check_schedule
from waypost._application.scope import Scope
from waypost._application.variables import Environment
from waypost._protocol.native.applications import MACHINE_REPLICAS_MAX
from waypost.errors import Invalid

_SHUTDOWN_S: Final = 5.0
"""The time for a service's own shutdown after a drain that has taken all of its time.

With the default drain, the sum is about the 30 s that Kubernetes allows.
"""
_EXIT_S: Final = 1.0
"""How long ``waypost run`` may take to send its last reports after a worker or a job has ended."""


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
        scope = Scope(self, self.from_env_file, environment)

        env = dict[str, str]()
        for name, text in self.table.env.items():
            env[name] = scope.adding(env).expand(f"env.{name}", str(text))
        return env

    def expanded_command(self, environment: Environment) -> tuple[str, ...]:
        scope = Scope(self, self.from_env_file, environment)
        return tuple(scope.expand("command", word) for word in self.command)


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
    scope = Scope.load(program, environment, program.variable_names)

    directory = _directory_of(program, scope)
    replicas = _replicas_of(program, scope)
    options = _options_of(program, scope, flags)

    # In the remaining values, $PWD is the program's directory. The upstreams may also use the
    # entries of the table's ``env``.
    scope_in_directory = scope.adding({"PWD": str(directory)})
    upstream_scope = scope_in_directory.adding_env_entries()

    outside = find_outside_addresses(upstream_scope)
    addresses = expand_addresses(upstream_scope)
    if program.namespace != program.environment:  # The file itself names a namespace.
        proxied = {key: address for key, address in addresses.items() if key not in outside}
        program.require_reachable_upstreams(program.namespace, proxied)
    arguments = upstream_arguments(program, addresses, outside)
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

    scope = Scope.load(program, environment, variables.names_in(str(written)))
    return scope.expand("port", str(written))


def _directory_of(program: FileProgram, scope: Scope) -> Path:
    relative = scope.expand("directory", program.table.directory)
    directory = (program.file.parent / relative).absolute()
    if program.is_built and not directory.is_dir():
        raise program.invalid("directory", f"{directory} does not exist. Correct it.")
    return directory


def _data_folder_of(program: FileProgram, environment: Environment) -> Path:
    if provided := environment.get("STATE_DIRECTORY"):
        return Path(provided)
    return program.file.absolute().with_name(".waypost") / program.name.replace("/", ".")


def _replicas_of(program: FileProgram, scope: Scope) -> int:
    text = scope.expand("replicas", str(program.table.replicas))
    if not (text.isdecimal() and int(text) <= MACHINE_REPLICAS_MAX):
        raise program.invalid("replicas", f"The value is invalid. Use 0 to {MACHINE_REPLICAS_MAX}.")
    if program.runs_once and not int(text):
        message = "A job without a schedule cannot be paused. Use 1, or remove the job."
        raise program.invalid("replicas", message)
    return int(text)


def _times_of(program: FileProgram, scope: Scope) -> str:
    times = scope.expand("schedule", program.schedule)
    try:
        check_schedule(times)
    except Invalid as error:
        raise program.invalid(error.field, error.message) from None
    return times


def _options_of(program: FileProgram, scope: Scope, flags: OptionValues) -> dict[str, Any]:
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
