"""The programs of a file, which are its ``run`` tables, its workers and its jobs.

This module reads no variable, so a program's identity and grants are the same on every machine.
It checks the constant values, including the paths of ``volumes`` and ``temporary``.
``local_programs`` adds and checks the values of one machine.
"""

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from waypost._apps.file import variables
from waypost._apps.file.memory import parse_memory
from waypost._apps.file.options import Option, validate_options
from waypost._apps.file.schedules import check_schedule
from waypost._apps.file.tables import (
    INVALID_MACHINES,
    KEY_GRANTS,
    NO_VARIABLES,
    PROGRAM_OPTIONS,
    TYPED_KEYS,
    RunTable,
    ServiceTable,
)
from waypost._apps.file.upstreams import refuse_leaving_namespace, services_of_upstreams
from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
    ANY_NAMESPACE,
    Grants,
    refuse_lists,
    validate_identity,
)
from waypost._base.protocol.access.key_names import full_key, validate_key_name
from waypost._base.protocol.native.applications import identity_of
from waypost._base.protocol.native.programs import singleton_key
from waypost._base.protocol.versions import V4
from waypost.errors import Invalid, Rejected, shortened
from waypost.model import qualified, validate_service
from waypost.model._names import written_name

# Matches a part of a path that means the same in a systemd unit, and on every system.
_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)

_PATH_CHARS_MAX: Final = 200  # A whole path becomes one folder's name, which may have 255 bytes.

# Matches quoted text, a variable, or the shell's syntax outside both.
_COMMAND_PART: Final = re.compile(
    r"'[^']*'"  # Text in single quotes
    r'|"(?:\\.|[^"\\])*"'  # Text in double quotes
    r"|\\."  # An escaped character
    rf"|{variables.REFERENCE.pattern}"  # $$, or a variable, which sets the group "name"
    r"|(?P<shell>[;&|<>`]|\$\()",  # An operator of the shell
    re.ASCII | re.DOTALL,
)

# The stand-in for a variable without a default. It is valid as a password, a path and a port.
_UNKNOWN: Final = "00000"

SINGLETON_REPLICAS: Final = (
    "A singleton has one replica on each machine. Use 1, or 0 to pause it. For more standbys, add "
    "machines."
)

ProgramKind = Literal["service", "worker", "job"]


class Shipped(msgspec.Struct, frozen=True):
    """What ``waypost deploy --from`` knows about a release, beyond the files in its folder."""

    variables: dict[str, str]  # The application's variables on this machine, in place of .env.
    names: tuple[str, ...] = ()  # The names of all of the application's variables.

    # False before the build, when a directory or an executable that it creates may be missing.
    is_built: bool = True

    # The variables of the programs that keep their own in a rollback, by identity.
    kept: dict[str, dict[str, str]] = {}

    def variables_of(self, program: FileProgram) -> dict[str, str]:
        name, _ = program.identity(namespace="")
        return self.kept.get(name, self.variables)


class FileProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program as a file describes it."""

    name: str  # The name as it is written in the file.
    kind: ProgramKind
    file: Path
    place: str  # The file and the key of the table.
    table: RunTable
    mtls: str  # The value of `mtls` in the service's table, or "".
    is_canary: bool  # Whether `waypost deploy` starts a new version as a canary.
    command: tuple[str, ...]  # The words of the command, with their variables.
    # The services that each key of `upstreams` names, by the defaults of its variables.
    upstream_services: dict[str, list[str]]

    # The number of `extends` that lead from this program to one without that key.
    generation: int = 0
    # The `place` at which each inherited value is written, by a key such as env.NAME.
    origins: dict[str, str] = {}

    # The namespace that the file and the environment give to the program, or "".
    namespace: str = ""

    environment: str = ""  # The environment that `--namespace` has selected, or "" for production.
    shipped: Shipped | None = None

    @property
    def env_file(self) -> Path:
        """The only file that may provide the program's variables, unless they are ``shipped``."""
        return self.file.with_name(variables.env_file_name(self.environment))

    @property
    def env_name(self) -> str:
        """Where the user sets the program's variables, for messages."""
        return variables.SHIPPED_ENV_FILE if self.shipped else self.env_file.name

    @property
    def is_built(self) -> bool:
        return self.shipped is None or self.shipped.is_built

    @property
    def dependencies(self) -> dict[str, str]:
        """The services that the program may call, each with the key that names it."""
        keys = dict[str, str]()
        for key, services in self.upstream_services.items():
            for service in services:
                keys[service] = f"upstreams.{key}"

        for service in self.table.calls:
            keys[validate_service(service)] = "calls"
        return keys

    @property
    def schedule(self) -> str:
        """The times at which a job runs, with their variables, or ""."""
        return getattr(self.table, "schedule", "")

    @property
    def runs_once(self) -> bool:
        """Whether the program is a job without a schedule."""
        return self.kind == "job" and not self.schedule

    @property
    def is_singleton(self) -> bool:
        return bool(getattr(self.table, "singleton", False))

    @property
    def memory_bytes(self) -> int | None:
        """The limit for each replica under a deploy, or None if it has none."""
        return None if self.table.memory is UNSET else parse_memory(self.table.memory)

    @property
    def uses_keys(self) -> bool:
        """Whether the program needs the registry's keys, as a singleton does for its lock."""
        return bool(self.table.keys or self.table.keys_read) or self.is_singleton

    @property
    def variable_names(self) -> set[str]:
        """The variables that the table's values use."""
        return variables_in(msgspec.structs.astuple(self.table))

    def invalid(self, key: str, message: str) -> Invalid:
        """Return the error for a key of the table, or for the whole table if ``key`` is empty."""
        if key in self.origins:
            return invalid_inherited(self.name, self.origins[key], key, message)

        place = f"{self.place}.{key}" if key else self.place
        return Invalid(f"{place}: {message}", field=key)

    def require_plain_name(self) -> None:
        """Raise ``Invalid`` if the program's name would take it out of its namespace."""
        if self.namespace and "/" in written_name(self.name):
            message = f"The application has the namespace {self.namespace}. Use a name without one."
            raise self.invalid("", message)

    def require_reachable_upstreams(
        self, namespace: str, addresses: Mapping[str, str] | None = None
    ) -> None:
        """Raise ``Invalid`` if an upstream cannot reach its service from a namespace.

        Without ``addresses``, the variables of the upstreams have their defaults.
        """
        for key, address in (addresses or _default_addresses(self.table)).items():
            try:
                refuse_leaving_namespace(address, namespace)
            except Invalid as error:
                raise self.invalid(f"upstreams.{key}", error.message) from None

    def identity(self, namespace: str) -> tuple[str, Grants]:
        """Return the name and the grants of the program's identity, or raise ``Invalid``."""
        name = identity_of(qualified(self.name, namespace))
        if name in WITHOUT_TOKEN:
            raise Invalid(f"The identity {name!r} is that of clients without a token. Rename it.")

        # The patterns have no variables, so expanding them only turns $$ into $.
        keys = [variables.expanded(text, {}) for text in self.table.keys]
        if self.is_singleton:
            keys.append(singleton_key(self.name.lower()))

        grants = Grants(
            register=(self.name,),
            calls=tuple(self.dependencies),
            keys=tuple(keys),
            keys_read=tuple(variables.expanded(text, {}) for text in self.table.keys_read),
            namespace=namespace,
        )
        return name, validate_identity(name, grants)


def invalid_inherited(heir: str, origin: str, key: str, message: str) -> Invalid:
    """Return the error for a value that a program inherits from the table at ``origin``."""
    return Invalid(f"{origin}.{key}, which {heir} inherits: {message}", field=key)


def program_of(
    file: Path,
    name: str,
    place: str,
    table: RunTable,
    kind: ProgramKind,
    service: ServiceTable | None,
) -> FileProgram:
    """Convert a table, and check its constant values, apart from the options.

    Raises:
        Invalid: A value is invalid. The error's ``field`` is its key inside the table.
    """
    _check_variables(table)
    _check_env(table, kind)
    _check_calls(table)
    _check_key_grants(table)
    _check_paths(table)
    if table.memory is not UNSET:
        parse_memory(table.memory)

    # Writing the default must not give the program a new version.
    if getattr(table, "singleton", UNSET) is False:
        table = replace(table, singleton=UNSET)

    mtls = ""
    is_canary = False
    if service is not None:
        mtls = service.mtls or ""
        # ``automatic`` may be unset. A deploy uses a canary unless it is explicitly false.
        is_canary = service.rollout is UNSET or service.rollout.automatic is not False

    program = FileProgram(
        name=name,
        kind=kind,
        file=file,
        place=place,
        table=table,
        mtls=mtls,
        is_canary=is_canary,
        command=_words_of(table.command),
        upstream_services=_default_services(table),
    )

    if not variables_in(program.schedule):
        check_schedule(program.schedule)
    if program.is_singleton:
        _check_singleton(program)
    return program


def _check_singleton(program: FileProgram) -> None:
    if program.runs_once:
        raise Invalid(
            "A job without a schedule runs once on each of its machines. Remove the key, and name "
            "one machine in machines, or add a schedule.",
            field="singleton",
        )
    if "/" in written_name(program.name):
        raise Invalid(
            "A singleton's lock is in the file's namespace. Remove the namespace from the "
            'name, and write namespace = "NAME" above the first table.',
            field="singleton",
        )
    if program.table.data:
        raise Invalid(
            "A singleton moves between machines, but its data would stay behind. Remove singleton "
            "and name one machine in machines, or keep the data in a database.",
            field="data",
        )
    if isinstance(program.table.replicas, int) and program.table.replicas > 1:
        raise Invalid(SINGLETON_REPLICAS, field="replicas")


def option_texts(table: RunTable) -> Iterator[tuple[Option, list[str]]]:
    """Yield each option of a table, with its values as a command line would have them."""
    for option in PROGRAM_OPTIONS:
        written: Any = getattr(table, option.key, UNSET)
        if written is UNSET:
            continue

        if option.type.in_file is dict:
            # Only the value of a pair can have variables, so a $ in its name is escaped.
            texts = [f"{name.replace('$', '$$')}={text}" for name, text in written.items()]
        elif isinstance(written, int | float):
            texts = [str(written)]
        else:
            texts = list(_texts_in(written))
        yield option, texts


def parse_texts(option: Option, texts: Sequence[str]) -> dict[str, Any]:
    """Return an option's value under its key, or nothing if it is empty or switched off.

    Raises:
        Invalid: A text is invalid. The error's ``field`` is the option's key.
    """
    try:
        values = tuple(option.type.parse(text) for text in texts if text)
    except ValueError as error:
        raise Invalid(str(error), field=option.key) from None

    if not values or values[0] is False:
        return {}
    return {option.key: values if option.is_repeated else values[0]}


def check_constant_options(program: FileProgram) -> None:
    """Raise ``Invalid`` if the options cannot work, whatever values the variables have."""
    constant_options = dict[str, Any]()
    if program.mtls:
        constant_options["mtls"] = True

    machine_dependent = set[str]()  # The options whose values are not known yet.
    if program.table.upstreams:
        machine_dependent.add("upstream")

    try:
        # This is not in ``program_of``, so that a program that is already deployed still starts.
        refuse_lists(Grants(calls=program.table.calls))

        for option, texts in option_texts(program.table):
            # These texts have no variables, so expanding them only turns $$ into $.
            constants = [variables.expanded(text, {}) for text in texts if not variables_in(text)]
            if len(constants) < len(texts):
                machine_dependent.add(option.key)

            if not option.type.is_path:
                constant_options |= parse_texts(option, constants)
            elif any(constants):
                # Record only that the option is set. The file is on the program's machine.
                constant_options[option.key] = None

        validate_options(constant_options, has_name=True, unknown=machine_dependent)
    except Invalid as error:
        raise program.invalid(error.field, error.message) from None


def check_keys_supported(programs: Iterable[FileProgram], cluster_version: int) -> None:
    """Raise ``Rejected`` if the cluster would refuse a program's requests about its keys."""
    for program in programs:
        if program.uses_keys and cluster_version < V4:
            subject = "A singleton needs" if program.is_singleton else "A program's keys need"
            raise Rejected(
                f"{program.place}: {subject} cluster version {V4}, but the cluster has "
                f"version {cluster_version}. Upgrade all nodes, then run 'waypost cluster upgrade'."
            )


def variables_in(value: object) -> set[str]:
    """Return the variables that any value of a table uses."""
    return {name for text in _texts_in(value) for name in variables.names_in(text)}


def _texts_in(value: Any) -> Iterator[str]:
    """Yield the strings in a value of a table, at any depth."""
    if isinstance(value, str):
        yield value
    elif value is not UNSET and not isinstance(value, int | float):
        items = value.values() if hasattr(value, "values") else value
        for item in items:
            yield from _texts_in(item)


def _check_variables(table: RunTable) -> None:
    """Raise ``Invalid`` if a variable is malformed, or is in a key that allows none.

    Also reject a text without a variable, such as "2", in a key that expects a number or a boolean.
    """
    for key in "calls", "after", "memory", *KEY_GRANTS:
        if variables_in(getattr(table, key)):
            raise Invalid(NO_VARIABLES, field=key)

    is_one_word = isinstance(table.machines, str) and not variables_in(table.machines)
    if is_one_word and table.machines != "all":
        raise Invalid(INVALID_MACHINES, field="machines")

    for key, expected in TYPED_KEYS.items():
        value = getattr(table, key, UNSET)
        if isinstance(value, str) and not variables_in(value):
            raise Invalid(f"Expected {expected}, got a string. Remove the quotes.", field=key)

    for key, value in _keys_and_values(table):
        for text in _texts_in(value):
            _check_text(key, text)


def _keys_and_values(table: RunTable) -> Iterator[tuple[str, object]]:
    """Yield the keys of a table with their values, and each variable as a key such as env.NAME."""
    for key, value in msgspec.structs.asdict(table).items():
        if key in ("env", "upstreams"):
            for name, text in value.items():
                yield f"{key}.{name}", text
        else:
            yield key, value


def _check_text(key: str, text: str) -> None:
    if "\0" in text:
        raise Invalid("The value has a null character. Remove it.", field=key)

    try:
        variables.check_syntax(text)
    except Invalid as error:
        raise Invalid(error.message, field=key) from None


def _check_env(table: RunTable, kind: ProgramKind) -> None:
    for key in "env", "upstreams":
        names: Mapping[str, object] = getattr(table, key)
        for name in names:
            if not re.fullmatch(r"[^=\0]+", name):
                message = "A variable cannot have this name. Use letters, digits and underscores."
                raise Invalid(message, field=f"{key}.{name}")

    if shared := table.env.keys() & table.upstreams.keys():
        raise Invalid("The variable is also in upstreams. Remove one.", field=f"env.{min(shared)}")

    port = str(table.env.get("PORT", ""))
    if kind == "service" and port.isdecimal():
        message = f"Waypost sets this variable. Write port = {port} beside the command."
        raise Invalid(message, field="env.PORT")


def _check_calls(table: RunTable) -> None:
    try:
        for service in table.calls:
            validate_service(service)
    except Invalid as error:
        raise Invalid(error.message, field="calls") from None


def _check_key_grants(table: RunTable) -> None:
    for key in KEY_GRANTS:
        for pattern in getattr(table, key):
            try:
                _check_key_pattern(pattern)
            except Invalid as error:
                raise Invalid(error.message, field=key) from None


def _check_key_pattern(pattern: str) -> None:
    """Raise ``Invalid`` unless a pattern matches keys, and only those of its own namespace."""
    if not pattern:
        raise Invalid(
            'The prefix is empty. Write one such as "shop/", or "*" for all keys of the '
            "program's namespace."
        )
    if pattern.startswith(ANY_NAMESPACE):
        raise Invalid(
            f"{shortened(pattern, 80)!r} would cover the keys of all namespaces, but a program has "
            f"only those of its own. Remove {ANY_NAMESPACE!r}."
        )
    if "*" in pattern.removesuffix("*"):
        raise Invalid(
            f"{shortened(pattern, 80)!r} has a * before its end, where it is no wildcard. Write a "
            'prefix, such as "shop/".'
        )
    validate_key_name(full_key(pattern, ""))


def _default_addresses(table: RunTable) -> dict[str, str]:
    return {
        key: variables.with_defaults(str(value), _UNKNOWN) for key, value in table.upstreams.items()
    }


def _default_services(table: RunTable) -> dict[str, list[str]]:
    """Return the services that each upstream names if its variables have their defaults."""
    services_by_key = services_of_upstreams(_default_addresses(table))

    for key, services in services_by_key.items():
        # In "http://$NAME.waypost", the service would differ between machines, and so would the
        # grants. The placeholder then appears in the name, although the user did not write it.
        has_placeholder = any(_UNKNOWN in service for service in services)
        is_written_literally = _UNKNOWN in str(table.upstreams[key])
        if has_placeholder and not is_written_literally:
            message = "The grants follow from the file alone. Give the service's name a default."
            raise Invalid(message, field=f"upstreams.{key}")
    return services_by_key


def _words_of(command: str | tuple[str, ...]) -> tuple[str, ...]:
    words = _split(command) if isinstance(command, str) else command
    if not words or not words[0]:
        raise Invalid("The command is empty. Name a program.", field="command")

    name, equals, _ = words[0].partition("=")
    if equals and variables.NAME.fullmatch(name):
        raise Invalid("The command begins with a variable. Move that to env.", field="command")
    return words


def _split(command: str) -> tuple[str, ...]:
    """Split a command into words as a shell does, but refuse the shell's operators."""

    def protect(part: re.Match[str]) -> str:
        if part["shell"]:
            raise Invalid(
                "No shell runs the command. Write \"sh -c '...'\", or quote the argument with "
                f"{part[0]!r}.",
                field="command",
            )

        # A variable is quoted, so that a space in its default does not split the word.
        is_variable = bool(part["name"])
        return shlex.quote(part[0]) if is_variable else part[0]

    try:
        return tuple(shlex.split(_COMMAND_PART.sub(protect, command)))
    except ValueError as error:
        raise Invalid(f"{error}. Correct the quotes, or write a list.", field="command") from None


def unquoted_variables(command: str) -> Iterator[str]:
    """Yield each word of a command line that is only a variable, without quotes."""
    # Hide the spaces in quotes, escapes and defaults, which separate no words.
    masked = _COMMAND_PART.sub(lambda part: "x" * len(part[0]), command)
    words = {word.span() for word in re.finditer(r"\S+", masked)}
    for part in _COMMAND_PART.finditer(command):
        if part["name"] and part.span() in words:
            yield part[0]


# Volumes and temporary paths


def keys_and_paths(table: RunTable) -> Iterator[tuple[str, str]]:
    """Yield each path to which a program may write, with the key that names it."""
    for path in table.volumes:
        yield "volumes", path
    for path in table.temporary:
        yield "temporary", path


def _check_paths(table: RunTable) -> None:
    """Raise ``Invalid`` unless all paths are below the file's folder, and none contains another."""
    earlier = list[str]()
    for key, path in keys_and_paths(table):
        if not _is_plain(path):
            raise Invalid(
                f"{path!r} is not a plain path below the file's folder. Write one such as "
                '"storage" or "public/uploads", without variables or a slash at either end.',
                field=key,
            )

        for other in earlier:
            if overlap(path, other):
                raise Invalid(f"{path!r} overlaps with {other!r}. Remove one of them.", field=key)
        earlier.append(path)


def overlap(path: str, other: str) -> bool:
    """Return True if two paths are equal, or if one is inside the other."""
    first = PurePosixPath(path)
    second = PurePosixPath(other)
    return first.is_relative_to(second) or second.is_relative_to(first)


def linked_volumes(own: Collection[str], tables: Iterable[RunTable]) -> list[str]:
    """Return a program's volumes, and all volumes that are linked to them directly or indirectly.

    Two volumes are linked if one program uses both. For example, if one table has the volumes a
    and b, and another has b and c, then the result for a is a, b and c.
    """
    volume_sets = [set(table.volumes) for table in tables]

    linked = set(own)
    for _ in volume_sets:  # No chain is longer than the number of programs.
        for volumes in volume_sets:
            if volumes & linked:
                linked |= volumes
    return sorted(linked)


def _is_plain(path: str) -> bool:
    names = path.split("/")
    if len(path) > _PATH_CHARS_MAX or "." in names or ".." in names:
        return False
    return all(_NAME.fullmatch(name) for name in names)
