"""The programs of a file, which are its ``run`` tables, its workers and its jobs.

A program's identity and grants follow from its table. Its command and its variables stay local.
"""

import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from msgspec import UNSET

from waypost._cli.apply.tables import OPTIONS, RunTable, Stage
from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import Grants, validate_identity
from waypost._protocol.calls.destinations import full_host_of
from waypost._proxy.outbound.upstreams import services_in, validate_host
from waypost.errors import Invalid
from waypost.model import qualified, validate_service

_SHELL_SYNTAX: Final = re.compile(r"&&?|\|\|?|;|\d?>>?(&\d)?|<")
_VARIABLE: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_EXPANSION: Final = re.compile(
    rf"\$\$|\$(?P<brace>\{{)?(?P<name>{_VARIABLE.pattern})"
    r"(?(brace)(?P<rest>(?:[^{}]|\{[^{}]*\})*)\})",
    re.ASCII,
)
"""Matches ``$$``, ``$NAME`` and ``${NAME}``. ``rest`` is the text after a name in braces."""
_FIXED: Final = re.compile(r"([a-z][a-z0-9+.-]*://)?([\w./-]+)")

ProgramKind = Literal["service", "worker", "job"]


class FileProgram(NamedTuple):
    """A program as a file describes it."""

    name: str
    """The name as it is written in the file."""
    place: str
    """The file and the key of the table."""
    kind: ProgramKind
    command: tuple[str, ...]
    directory: Path
    env: dict[str, str]
    replicas: int
    upstreams: dict[str, str]
    """The value of each variable that leads to the proxy."""
    dependencies: dict[str, str]
    """The services that the program calls, each with the key that names it."""
    options: dict[str, Any]
    """The values for the parameters of ``waypost run``."""
    after: tuple[str, ...]
    only: Stage | None
    expects_enforcement: bool = False
    """Whether the service's table has ``mtls = "enforced"``."""

    @property
    def uses_port(self) -> bool:
        """Whether the program is told to listen on ``$PORT``."""
        texts = *self.command, *self.env.values()
        return any(each["name"] == "PORT" for text in texts for each in _EXPANSION.finditer(text))

    def expanded_upstreams(self, known: Mapping[str, str]) -> dict[str, str]:
        known = {**known, **self.expanded_env({**known, **self.upstreams})}
        return {k: self._expanded(f"upstreams.{k}", v, known) for k, v in self.upstreams.items()}

    def expanded_env(self, known: Mapping[str, str]) -> dict[str, str]:
        """Return the table's variables, each of which can use those before it."""
        env = dict[str, str]()
        for name, text in self.env.items():
            env[name] = self._expanded(f"env.{name}", text, {**known, **env})
        return env

    def expanded_command(self, known: Mapping[str, str]) -> tuple[str, ...]:
        return tuple(self._expanded("command", word, known) for word in self.command)

    def require_directory(self) -> None:
        """Raise ``Invalid`` unless the working directory exists on this machine."""
        if not self.directory.is_dir():
            raise self.invalid("directory", f"{self.directory} does not exist. Correct it.")

    def invalid(self, key: str, message: str) -> Invalid:
        """Return the error for a key of the table, or for the whole table if ``key`` is empty."""
        return Invalid(f"{self.place}{key and '.'}{key}: {message}")

    def identity(self, namespace: str) -> tuple[str, Grants]:
        """Return the name and the grants of the program's identity, or raise ``Invalid``."""
        name = qualified(self.name, namespace).lower().replace("/", ".")
        if name in WITHOUT_TOKEN:
            raise Invalid(f"The identity {name!r} is that of clients without a token. Rename it.")
        grants = Grants(
            register=(self.name,) if self.kind == "service" else (),
            calls=tuple(self.dependencies),
            namespace=namespace,
        )
        return name, validate_identity(name, grants)

    def _expanded(self, key: str, text: str, known: Mapping[str, str]) -> str:
        """Replace the variables in a text. An unset one is an error, because it may be a secret."""

        def value_of(match: re.Match[str]) -> str:
            name, rest = match["name"], match["rest"] or ""
            if name is None:
                return "$"
            if rest.startswith(":-"):
                return known.get(name) or self._expanded(key, rest.removeprefix(":-"), known)
            if name in known and not rest:
                return known[name]
            problem = f"The variable ${name} is not set. Set it,"
            if rest:
                problem = f"The text after ${{{name} is not supported. Remove it,"
            raise self.invalid(key, f"{problem} write ${{{name}:-DEFAULT}}, or $$ for a literal $.")

        return _EXPANSION.sub(value_of, text)


def program_of(
    file: Path, name: str, place: str, table: RunTable, kind: ProgramKind, mtls: str = ""
) -> FileProgram:
    """Convert a table. The ``field`` of an ``Invalid`` error is the key inside the table."""
    options: dict[str, Any] = {"mtls": True} if mtls else {}
    for key, option in OPTIONS.items():
        value: Any = getattr(table, key, UNSET)
        if key == "meta" and value is not UNSET:
            value = [f"{each}={text}" for each, text in value.items()]
        elif key == "upstream_ca" and value is not UNSET:
            value = str(file.parent / value)
        if value is not UNSET:
            options[str(option.name)] = [value] if option.multiple and type(value) is str else value
    env = {key: str(value) for key, value in table.env.items()}
    upstreams = {key: str(value) for key, value in table.upstreams.items() if not key.isdecimal()}
    if twice := sorted(env.keys() & upstreams.keys()):
        raise Invalid("The variable is also in upstreams. Remove one.", field=f"env.{twice[0]}")
    if kind == "service" and env.get("PORT", "").isdecimal():
        message = f"Waypost sets this variable. Write port = {env['PORT']} beside the command."
        raise Invalid(message, field="env.PORT")
    options["upstream"], dependencies = _read_upstreams(table.upstreams)
    try:
        dependencies |= {validate_service(each): "calls" for each in table.calls}
    except Invalid as error:
        raise Invalid(error.message, field="calls") from None
    directory = (file.parent / table.directory).absolute()
    command, replicas = _words_of(table.command), table.replicas
    return FileProgram(
        name,
        place,
        kind,
        command,
        directory,
        env,
        replicas,
        upstreams,
        dependencies,
        options,
        table.after,
        table.only or None,
        mtls == "enforced",
    )


def _words_of(command: str | tuple[str, ...]) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(command) if isinstance(command, str) else command)
    except ValueError as error:
        raise Invalid(f"{error}. Correct the quotes, or write a list.", field="command") from None
    if not any(words[:1]):
        raise Invalid("The command is empty. Name a program.", field="command")
    if _VARIABLE.fullmatch(words[0].partition("=")[0]) and "=" in words[0]:
        raise Invalid("The command begins with a variable. Move that to env.", field="command")
    if isinstance(command, str) and any(map(_SHELL_SYNTAX.fullmatch, words)):
        raise Invalid("No shell runs the command. Write \"sh -c '...'\".", field="command")
    return words


def _read_upstreams(upstreams: Mapping[str, str | int]) -> tuple[list[str], dict[str, str]]:
    """Return the values of ``--upstream``, and the services that they name."""
    texts, services = list[str](), dict[str, str]()
    values = [str(each).strip() for each in upstreams.values()]
    for key, before, value, after in zip(
        upstreams, ["", *values], values, [*values[1:], ""], strict=False
    ):
        field = f"upstreams.{key}"
        try:
            if key.isdecimal():
                texts.append(f"{value}:{key}")
                named = _services_at_port(value, int(key))
            else:
                texts.append(key)
                named = _services_in_variable(value, before, after)
        except Invalid as error:
            raise Invalid(error.message, field=field) from None
        services |= dict.fromkeys(named, field)
    return texts, services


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
                "A port alone leads nowhere. Put it right after the variable with the host."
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
            '"orders.waypost:3550". For other formats, see docs/how-to/up.md.'
        )
    return services


def _is_host(value: str) -> bool:
    return bool(_FIXED.fullmatch(value)) and value.lower().endswith(".waypost")
