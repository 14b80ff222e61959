"""The programs of a file, which are its ``run`` tables, its workers and its jobs.

This module reads no variable, so a program's identity and grants are the same on every machine.
``local_programs`` adds the values of one machine.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET

from waypost._cli.apply import variables
from waypost._cli.apply.tables import NO_VARIABLES, OPTIONS, TYPED_KEYS, RunTable, ServiceTable
from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import Grants, validate_identity
from waypost._protocol.calls.destinations import full_host_of
from waypost._proxy.outbound.upstreams import services_in, validate_host
from waypost.errors import Invalid
from waypost.model import qualified, validate_service

_COMMAND_PART: Final = re.compile(
    rf"""'[^']*'|"(?:\\.|[^"\\])*"|\\.|{variables.REFERENCE.pattern}|(?P<shell>[;&|<>`]|\$\()""",
    re.ASCII | re.DOTALL,
)
"""Matches quoted text, a variable, or the shell's syntax outside both."""
_FIXED: Final = re.compile(r"([a-z][a-z0-9+.-]*://)?([\w./-]+)")
_UNKNOWN: Final = "00000"
"""Stands for a variable without a default. It is valid as a password, a path and a port."""

ProgramKind = Literal["service", "worker", "job"]


class FileProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program as a file describes it."""

    name: str
    """The name as it is written in the file."""
    kind: ProgramKind
    file: Path
    place: str
    """The file and the key of the table."""
    table: RunTable
    mtls: str
    """The value of ``mtls`` in the service's table, or ""."""
    is_canary: bool
    """Whether ``waypost deploy`` starts a new version as a canary."""
    command: tuple[str, ...]
    """The words of the command, with their variables."""
    upstream_services: dict[str, list[str]]
    """The services that each key of ``upstreams`` names, by the defaults of its variables."""

    @property
    def dependencies(self) -> dict[str, str]:
        """The services that the program may call, each with the key that names it."""
        named = self.upstream_services.items()
        found = {each: f"upstreams.{key}" for key, services in named for each in services}
        return found | {validate_service(each): "calls" for each in self.table.calls}

    @property
    def schedule(self) -> str:
        """The times at which a job runs, with their variables, or ""."""
        return getattr(self.table, "schedule", "")

    @property
    def uses_port(self) -> bool:
        """Whether the program is told to listen on ``$PORT``."""
        return "PORT" in _names_in(self.command, self.table.env)

    @property
    def variable_names(self) -> set[str]:
        """The variables that the table's values use."""
        return _names_in(*msgspec.structs.astuple(self.table))

    def invalid(self, key: str, message: str) -> Invalid:
        """Return the error for a key of the table, or for the whole table if ``key`` is empty."""
        return Invalid(f"{self.place}{key and '.'}{key}: {message}", field=key)

    def identity(self, namespace: str) -> tuple[str, Grants]:
        """Return the name and the grants of the program's identity, or raise ``Invalid``."""
        name = qualified(self.name, namespace).lower().replace("/", ".")
        if name in WITHOUT_TOKEN:
            raise Invalid(f"The identity {name!r} is that of clients without a token. Rename it.")
        grants = Grants(
            register=(self.name,),
            calls=tuple(self.dependencies),
            namespace=namespace,
        )
        return name, validate_identity(name, grants)


def program_of(
    file: Path,
    name: str,
    place: str,
    table: RunTable,
    kind: ProgramKind,
    service: ServiceTable | None,
) -> FileProgram:
    """Convert a table. The ``field`` of an ``Invalid`` error is the key inside the table."""
    for key in "calls", "after", "machines":
        if _names_in(getattr(table, key)):
            raise Invalid(NO_VARIABLES, field=key)
    for key, wanted in TYPED_KEYS.items():
        if isinstance(value := getattr(table, key, UNSET), str) and not _names_in(value):
            raise Invalid(f"Expected {wanted}, got a string. Remove the quotes.", field=key)
    if twice := sorted(table.env.keys() & table.upstreams.keys()):
        raise Invalid("The variable is also in upstreams. Remove one.", field=f"env.{twice[0]}")
    if kind == "service" and str(table.env.get("PORT", "")).isdecimal():
        message = (
            f"Waypost sets this variable. Write port = {table.env['PORT']} beside the command."
        )
        raise Invalid(message, field="env.PORT")
    try:
        for each in table.calls:
            validate_service(each)
    except Invalid as error:
        raise Invalid(error.message, field="calls") from None
    defaults = {
        key: variables.with_defaults(str(value), _UNKNOWN) for key, value in table.upstreams.items()
    }
    services = services_of_upstreams(defaults)
    for key, named in services.items():
        if any(_UNKNOWN in each for each in named) and _UNKNOWN not in str(table.upstreams[key]):
            message = "The grants follow from the file alone. Give the service's name a default."
            raise Invalid(message, field=f"upstreams.{key}")
    return FileProgram(
        name=name,
        kind=kind,
        file=file,
        place=place,
        table=table,
        mtls=(service.mtls or "") if service else "",
        is_canary=service is not None
        and (service.rollout is UNSET or service.rollout.automatic is not False),
        command=_words_of(table.command),
        upstream_services=services,
    )


def options_in(table: RunTable) -> Iterator[tuple[str, Any]]:
    """Yield the keys of a table that are options of ``waypost run``, with their values."""
    for key in OPTIONS:
        if (value := getattr(table, key, UNSET)) is not UNSET:
            yield key, value


def _names_in(*values: object) -> set[str]:
    """Return the variables in any values of a table."""
    texts: list[Any] = [each for each in values if each is not UNSET]
    names = set[str]()
    for each in texts:
        if isinstance(each, str):
            names.update(name for name, _ in variables.references_in(each))
        elif not isinstance(each, int | float):
            texts += each.values() if hasattr(each, "values") else each
    return names


def _words_of(command: str | tuple[str, ...]) -> tuple[str, ...]:
    def protected(part: re.Match[str]) -> str:
        if part["shell"]:
            raise Invalid(
                "No shell runs the command. Write \"sh -c '...'\", or quote the argument with "
                f"{part[0]!r}.",
                field="command",
            )
        return shlex.quote(part[0]) if part["name"] else part[0]  # A default may have spaces.

    if isinstance(command, str):
        try:
            command = tuple(shlex.split(_COMMAND_PART.sub(protected, command)))
        except ValueError as error:
            message = f"{error}. Correct the quotes, or write a list."
            raise Invalid(message, field="command") from None
    if not any(command[:1]):
        raise Invalid("The command is empty. Name a program.", field="command")
    if variables.NAME.fullmatch(command[0].partition("=")[0]) and "=" in command[0]:
        raise Invalid("The command begins with a variable. Move that to env.", field="command")
    return command


def services_of_upstreams(upstreams: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the services that each upstream names. The port of a pair of variables names none."""
    services = dict[str, list[str]]()
    values = [each.strip() for each in upstreams.values()]
    for key, before, value, after in zip(
        upstreams, ["", *values], values, [*values[1:], ""], strict=False
    ):
        try:
            if key.isdecimal():
                services[key] = _services_at_port(value, int(key))
            else:
                services[key] = _services_in_variable(value, before, after)
        except Invalid as error:
            raise Invalid(error.message, field=f"upstreams.{key}") from None
    return services


def _services_at_port(value: str, port: int) -> list[str]:
    if not (0 < port < 65_536 and (match := _FIXED.fullmatch(value))):
        raise Invalid(
            'A fixed port leads to a service. Write 9000 = "orders" or 6379 = "tcp://redis".'
        )
    return [validate_host(match[2] if match[2].endswith(".waypost") else full_host_of(match[2]))]


def _services_in_variable(value: str, before: str, after: str) -> list[str]:
    if value.isdecimal():
        if not _is_host(before):
            raise Invalid(
                "The value has no host under .waypost. Write one, also as a default after :-, or "
                "put a port right after the variable with its host."
            )
        return []
    if _is_host(value) and "://" not in value:
        if not after.isdecimal():
            raise Invalid(
                "The host has no port. Add one, or let the variable with the port follow."
            )
        return [validate_host(value.lower())]
    if not (services := services_in(value)):
        raise Invalid(
            'The value has no URL or HOST:PORT under .waypost. Write "http://orders.waypost" or '
            '"orders.waypost:3550", also as a default after :-. See docs/how-to/up.md.'
        )
    return services


def _is_host(value: str) -> bool:
    return bool(_FIXED.fullmatch(value)) and value.lower().endswith(".waypost")
