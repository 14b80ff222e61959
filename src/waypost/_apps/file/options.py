"""The options of a program. Each is declared once, in ``OPTIONS``.

The flags of ``waypost run``, the keys of a program's table, the JSON Schema and the reference pages
all follow from that declaration. ``validate_options`` judges the values, wherever they come from.

``waypost run`` uses this module before it starts the program, so it must not import the client.
"""

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, Literal, NamedTuple

from waypost._apps.file import value_types as types
from waypost._base.protocol.durations import format_duration
from waypost._base.protocol.instance_address import (
    PLACEHOLDER_PORT,
    refuse_mtls_key,
    refuse_wildcard,
)
from waypost._client.lifecycle.settings import DRAIN_S, STREAM_S, InstanceSettings
from waypost._client.settings.variables import (
    HOST_VARIABLE,
    NO_PATCH_VARIABLE,
    READY_PORT_VARIABLE,
    VERSION_VARIABLE,
)
from waypost.errors import Invalid
from waypost.integrations._patches import CLIENT_PATCHES, SERVER_PATCHES, library_of
from waypost.model import Instance, validate_instance, validate_ttl
lazy from waypost._client.provider.check import Check, ProgramCheck, complete_checks

# The parsed values of the options that are set, by key. A repeated option has a tuple.
OptionValues = Mapping[str, Any]

NAME: Final = "NAME"  # The placeholder for the program's name where an option needs one.

# The exit code of `waypost run` after a job's timeout, which is also that of timeout(1).
TIMED_OUT: Final = 124

_LIBRARIES: Final = sorted({library_of(module) for module in SERVER_PATCHES | CLIENT_PATCHES})
_STOP_SIGNALS: Final = "TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH"


class Option(NamedTuple):
    """An option of ``waypost run``, which is also a key of a service's ``run`` table."""

    key: str  # The name in a file. The flag has hyphens in place of its underscores.
    type: types.ValueType
    help: str
    default: str | None = None  # The default, as a user would write it.
    metavar: str | None = None  # The placeholder in the help, if it is not the name of the type.

    # The environment variable that `waypost run` uses in place of the flag.
    variable: str | None = None

    is_repeated: bool = False
    needs: str = ""  # The option without which this one has no effect, or NAME.
    # The other commands that have the option. "worker" stands for workers and jobs.
    also_for: tuple[Literal["register", "proxy", "worker"], ...] = ()
    worker_help: str = ""  # The help for workers and jobs, if the meaning differs for them.
    is_key: bool = True  # False if a file has another way to say the same.

    # True if only a job's table has the option, so that it has no flag.
    is_only_for_jobs: bool = False

    @property
    def flag(self) -> str:
        return flag_of(self.key)


_INSTANCE: Final = (
    Option(
        "port",
        types.INTEGER,
        "The port to register. [default: $PORT in a file, or else the one that the program "
        "listens on]",
        needs=NAME,
    ),
    Option(
        "host",
        types.TEXT,
        f"The host that consumers connect to. [default: ${HOST_VARIABLE}, or an address of this "
        "machine]",
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "id",
        types.TEXT,
        "The instance id. [default: derived from the machine and the address]",
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "version",
        types.TEXT,
        f"The version of the service. [env: {VERSION_VARIABLE}]",
        variable=VERSION_VARIABLE,
        also_for=("register", "worker"),
    ),
    Option(
        "zone",
        types.TEXT,
        "Register in this zone, and prefer it for a program's calls. [default: $WAYPOST_ZONE]",
        also_for=("register", "worker"),
    ),
    Option(
        "weight",
        types.NUMBER,
        "The instance's share of traffic relative to other instances.",
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "tag",
        types.TEXT,
        "A tag that consumers can filter by.",
        is_repeated=True,
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "meta",
        types.PAIR,
        "A metadata entry.",
        is_repeated=True,
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "ttl",
        types.DURATION,
        "How long the registration lasts without a heartbeat. With 0, it never expires.",
        default="10s",
        needs=NAME,
        also_for=("register",),
    ),
)

_HEALTH: Final = (
    Option(
        "check",
        types.TEXT,
        "Add a health check: http=/PATH, tcp, grpc or grpc=SERVICE. To check another address, use "
        ":PORT, HOST:PORT or a full URL as the target.",
        metavar="KIND[=TARGET]",
        is_repeated=True,
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "check_header",
        types.PAIR,
        "A request header of the HTTP checks, such as Host=shop.example.com or "
        "X-Forwarded-Proto=https.",
        metavar="NAME=VALUE",
        is_repeated=True,
        needs="check",
        also_for=("register",),
    ),
    Option(
        "check_interval",
        types.DURATION,
        "The time between health checks.",
        default="10s",
        needs="check",
        also_for=("register",),
    ),
    Option(
        "check_timeout",
        types.DURATION,
        "The timeout of each health check. [default: 10s, or the interval if shorter]",
        needs="check",
        also_for=("register",),
    ),
    Option(
        "ready_port",
        types.port_from(1),
        "Respond on this port with 200 while the instance is ready, and otherwise with 503. "
        f"[default: ${READY_PORT_VARIABLE}, or none]",
        needs=NAME,
        also_for=("register",),
    ),
    Option(
        "load_from",
        types.TEXT,
        "The path of the llama.cpp, vLLM or SGLang metrics, such as /metrics. Instances with long "
        "queues then receive less traffic, and a shutdown waits until the queue is empty.",
        metavar="PATH",
        needs=NAME,
    ),
)

_CALLS: Final = (
    Option(
        "upstream",
        types.TEXT,
        "Let the program call a service through a local port. In a variable, a free port replaces "
        "a host such as orders.waypost. If the host and the port are in two variables, name "
        "them in that order, as in --upstream DB_HOST --upstream DB_PORT. For fixed ports, see "
        "'waypost proxy'.",
        metavar="VARIABLE|SERVICE:PORT",
        is_repeated=True,
        is_key=False,  # A file has the table 'upstreams'.
    ),
    Option(
        "allow_host",
        types.HOST_PATTERN,
        "Also forward requests whose Host or Origin has this name, as those from a gateway do. "
        "'*.example.com' and '*' match many names.",
        is_repeated=True,
        needs="upstream",
        also_for=("proxy", "worker"),
    ),
    Option(
        "upstream_ca",
        types.CERTIFICATES,
        "The CA certificates that verify instances with TLS. [default: those of the system]",
        needs="upstream",
        also_for=("proxy", "worker"),
    ),
    Option(
        "access_log",
        types.FLAG,
        "Write one line for each call to stderr, with its path, status, duration and attempts. "
        "With --mtls, also write one for each incoming connection. With --json, the lines are "
        "JSON.",
        also_for=("proxy", "worker"),
    ),
    Option(
        "no_patch",
        types.one_of([*_LIBRARIES, "all"]),
        f"Leave a Python library unchanged: {', '.join(_LIBRARIES)} or all. "
        f"[default: ${NO_PATCH_VARIABLE}]",
        metavar="LIBRARY",
        is_repeated=True,
        also_for=("worker",),
    ),
)

_MUTUAL_TLS: Final = (
    Option(
        "mtls",
        types.FLAG,
        "Accept calls with mutual TLS, through a proxy at the instance's address. The program "
        "should listen on 127.0.0.1. Every caller is admitted until 'waypost mtls NAME --enforce'.",
        needs=NAME,
        is_key=False,  # The key 'mtls' of the service's table implies it.
    ),
    Option(
        "mtls_port",
        types.port_from(0),
        "The port of the proxy for mutual TLS, or 0 for a free one. A program that listens on all "
        "addresses needs it. [default: the program's port, or a free one on loopback]",
        needs="mtls",
    ),
    Option(
        "open",
        types.URL_PATH,
        "A path, such as /metrics, that anyone may GET in plaintext while mutual TLS is enforced.",
        is_repeated=True,
        needs="mtls",
    ),
)

_STOPPING: Final = (
    Option(
        "drain",
        types.DURATION,
        "How long a stop waits for the requests in flight. Without this option or --load-from, a "
        f"response that is streaming gets {STREAM_S:g}s.",
        default=f"{DRAIN_S:g}s",
        needs=NAME,
        also_for=("worker",),
        worker_help="How long the program may take to stop, after which 'waypost up' or 'waypost "
        f"deploy' kills it. The default is {DRAIN_S:g}s.",
    ),
    Option(
        "linger",
        types.DURATION,
        "The minimum time that the program keeps running after the drain, to serve clients that "
        "poll (see docs/how-to/rollouts.md). The last instance skips the default.",
        default="500ms",
        needs=NAME,
    ),
    Option(
        "stop_signal",
        types.one_of(_STOP_SIGNALS, ignores_case=True),
        "The signal that stops the program gracefully, if not TERM. Use QUIT for nginx and "
        "php-fpm, or WINCH for Apache.",
        metavar="SIGNAL",
        needs=NAME,
        also_for=("worker",),
    ),
)

_TIMEOUT: Final = Option(
    "timeout",
    types.DURATION,
    "How long a run may take. The job then gets its stop signal, is killed after its drain, and "
    "has failed. By default, there is no limit.",
    is_only_for_jobs=True,
)

# The options under each heading of the help.
GROUPS: Final = {
    "The instance": _INSTANCE,
    "Health": _HEALTH,
    "Calls to other services": _CALLS,
    "Mutual TLS": _MUTUAL_TLS,
    "Stopping": _STOPPING,
}

OPTIONS: Final = {option.key: option for group in GROUPS.values() for option in group}
OPTIONS[_TIMEOUT.key] = _TIMEOUT

# Maps the `field` of an `Invalid` error to the option's key, where the two differ.
_KEYS_OF_FIELDS: Final = {
    "tags": "tag",
    "checks": "check",
    "check.headers": "check_header",
    "check.interval": "check_interval",
    "check.timeout": "check_timeout",
}

# The file's way to set each option that is not a key.
_IN_FILES: Final = {"upstream": "upstreams", "mtls": "mtls in [services.NAME]"}

_FLAG_OR_QUOTE: Final = re.compile(r"""(?<![\w/-])(?:--(?P<flag>[a-z-]+)|'[^']*'|"[^"]*")""")


def with_keys(message: str, keys: Collection[str]) -> str:
    """Reword a message for a file, by replacing each flag that has one of the keys with that key.

    Quoted text stays, because it is the user's own value or a whole command.
    """

    def key_of(match: re.Match[str]) -> str:
        key = (match["flag"] or "").replace("-", "_")
        return key if key in keys else match[0]

    return _FLAG_OR_QUOTE.sub(key_of, message)


def for_program_in_file(message: str) -> str:
    """Reword a message of ``waypost run`` for a program whose settings are in a table."""
    # Some messages offer a choice between a flag and an argument of the Python API.
    message = re.sub(r"(?<=\w),? or [a-z_]+=(?: and [a-z_]+=)?(?:,|(?=\.))", "", message)
    return with_keys(message, [key for key in OPTIONS if OPTIONS[key].is_key or key == "mtls"])


def flag_of(key: str) -> str:
    """Return the name that an option has on the command line."""
    return key if key == NAME else "--" + key.replace("_", "-")


def value_of(values: OptionValues, key: str) -> Any:
    """Return an option's value, or else its default. Without one, return None or ()."""
    option = OPTIONS[key]
    if key in values:
        return values[key]
    if option.default is not None:
        return option.type.parse(option.default)
    return () if option.is_repeated else None


def timeout_failure(timeout_s: float) -> str:
    """Describe a run that has taken too long, as a sentence without its subject."""
    return f"exceeded its timeout of {format_duration(round(timeout_s * 1e9))}"


def without_empty(values: OptionValues) -> dict[str, Any]:
    """Drop the options whose value is an empty text, which means that they are not set."""
    return {key: value for key, value in values.items() if value != ""}


def validate_options(
    values: OptionValues,
    *,
    has_name: bool,
    flags: Collection[str] = (),
    unknown: Collection[str] = (),
) -> None:
    """Check that the options of a program can work together.

    Args:
        values: The options whose values are known.
        flags: The options that come from the command line. An error names those as flags.
        unknown: The options that may be set, but whose values depend on a variable.

    Raises:
        Invalid: An option is invalid. Its key is the error's ``field``.
    """
    available = {*values, *unknown}
    if has_name:
        available.add(NAME)

    for key in values:
        needed = OPTIONS[key].needs
        if needed and needed not in available:
            raise _missing_option(key, needed, is_flag=key in flags)

    try:
        _validate_values(values, has_name=has_name)
        if "check_header" in values and "check" not in unknown:
            _validate_check_headers(values)
    except Invalid as error:
        key = _KEYS_OF_FIELDS.get(error.field) or error.field.partition(".")[0]
        prefix = f"Invalid value for {flag_of(key)}: " if key in flags else ""
        raise Invalid(prefix + error.message, field=key) from None


def _missing_option(key: str, needed: str, *, is_flag: bool) -> Invalid:
    name = flag_of(key) if is_flag else key
    other = flag_of(needed) if is_flag else _IN_FILES.get(needed, needed)
    return Invalid(f"{name} requires {other}. Add it, or remove {name}.", field=key)


def _validate_values(values: OptionValues, *, has_name: bool) -> None:
    if values.get("ttl") == 0 and "mtls" in values:
        message = "A permanent instance would outlive mutual TLS. Use a ttl above 0."
        raise Invalid(message, field="ttl")

    if values.get("timeout") == 0:
        raise Invalid("No run could succeed. For no limit, remove the key.", field="timeout")

    distinct_pairs = set(value_of(values, "meta"))  # Repeating the same KEY=VALUE is allowed.
    distinct_keys = {key for key, _ in distinct_pairs}
    if len(distinct_keys) < len(distinct_pairs):
        raise Invalid("A key has two values. Name each key once.", field="meta")

    load_from = values.get("load_from", "/")
    if not load_from.lower().startswith(("/", "http://", "https://")):
        raise Invalid("The value is not a path. Write one such as /metrics.", field="load_from")

    if has_name:
        variables = {"version": values.get("version", "")}
        validate_settings(InstanceSettings("any", instance_options(values), variables))


def _validate_check_headers(values: OptionValues) -> None:
    if not any(text.startswith("http") for text in values["check"]):
        message = "Only an HTTP check sends headers. Add one such as http=/health, or remove them."
        raise Invalid(message, field="check_header")

    names = [name.lower() for name, _ in values["check_header"]]
    if len(set(names)) < len(names):
        raise Invalid("A header appears twice. Name each header once.", field="check_header")


def instance_options(values: OptionValues) -> dict[str, Any]:
    """Return the ``options`` of an ``InstanceSettings``. The version is not included."""
    same_keys = "port", "host", "id", "zone", "weight", "ttl", "ready_port", "drain", "linger"
    options = {key: values[key] for key in same_keys if key in values}
    if "tag" in values:
        options["tags"] = values["tag"]
    if "meta" in values:
        options["meta"] = dict(values["meta"])
    if "check" in values:
        options["checks"] = [_check_of(text, values) for text in values["check"]]
    return options


def validate_settings(settings: InstanceSettings) -> None:
    """Raise ``Invalid`` unless the registry would accept an instance with these settings."""
    instance = Instance(
        service=settings.name,
        id=settings.get("id", "any"),
        host=settings.get("host", "localhost"),
        port=settings.get("port", PLACEHOLDER_PORT),
        weight=settings.get("weight"),
        zone=settings.get("zone", ""),
        version=settings.get("version", ""),
        tags=settings.get("tags", ()),
        meta=settings.get("meta", {}),
    )
    refuse_wildcard(instance.host)
    refuse_mtls_key(instance.meta)
    validate_instance(instance)
    validate_ttl(round(settings.get("ttl", 0) * 1000))

    # The results of the remaining calls are not needed. They raise ``Invalid`` for a bad value.
    if checks := settings.get("checks"):
        complete_checks(checks, Instance("", "", "127.0.0.1", instance.port))

    settings.ready_port()


def _check_of(text: str, values: OptionValues) -> Check:
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc") or (equals and not target):
        raise Invalid(
            f"{text!r} is not a valid health check. Use http=/PATH, tcp or grpc=SERVICE, as in "
            "http=/health.",
            field="check",
        )

    names_only_a_service = bool(target) and ":" not in target and "/" not in target
    if kind == "http":
        target = target or "/"
    elif kind == "grpc" and names_only_a_service:
        target = f"/{target}"

    arguments: dict[str, Any] = {kind: target or True}
    if kind == "http":  # As for any option, an empty value means that the header is not set.
        arguments["headers"] = without_empty(dict(value_of(values, "check_header")))

    interval_s = value_of(values, "check_interval")
    return ProgramCheck(**arguments, interval=interval_s, timeout=values.get("check_timeout", 0.0))
