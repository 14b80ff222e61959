"""The tables of a configuration file.

The JSON Schema and the reference page are generated from these structs.

Most structs are ordinary classes. Those of programs (``RunTable``, ``WorkerTable`` and
``JobTable``) are created at run time, because they have a key for each option of ``waypost run``
that applies to their kind of program. The lists of options below select those keys.
"""

from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, cast

import msgspec
from msgspec import UNSET, Meta, UnsetType

from waypost._apps.file import value_types
from waypost._apps.file.memory import MEMORY_PATTERN
from waypost._apps.file.options import OPTIONS, Option
from waypost._base.protocol.access.trust_rules import LEEWAY_MS, LIFETIME_MS
from waypost._base.protocol.calls.call_settings import (
    ATTEMPTS_MAX,
    DEFAULT_MAX_ATTEMPTS,
    DEFAULT_POLICY,
    DEFAULT_WAIT_MS,
    GLOBS_MAX,
    KEY_PATTERN,
    SERVER_NAME_PATTERN,
    PolicyName,
)
from waypost._base.protocol.durations import DURATION_PATTERN, format_duration
from waypost._base.protocol.native.applications import MACHINE_REPLICAS_MAX
from waypost._base.protocol.native.configuration import VARIABLE_PATTERN
from waypost._base.protocol.native.declarations import (
    DeclaredService,
    DeclaredWorker,
    EntryKind,
    MtlsMode,
)
from waypost._base.protocol.native.programs import REPLICAS_MAX as RECORDED_MAX
from waypost._base.protocol.routing.rollout_plan import RolloutFailureAction, RolloutPlan
from waypost.model._limits import INSTANCES_PER_SERVICE_MAX

_PLAN: Final = RolloutPlan()

# The keys of a `rollout` table whose values are durations.
PLAN_DURATIONS: Final = ("hold", "warm_up", "stall_timeout", "deadline")

# The keys of a `calls` table whose values are durations.
CALL_DURATIONS: Final = ("attempt_timeout", "deadline", "wait")

# The options of `waypost run` that are keys of a service's `run` table.
PROGRAM_OPTIONS: Final = [option for option in OPTIONS.values() if option.is_key]

_SERVICE_OPTIONS: Final = [option for option in PROGRAM_OPTIONS if not option.is_only_for_jobs]
_WORKER_OPTIONS: Final = [option for option in PROGRAM_OPTIONS if "worker" in option.also_for]
_JOB_ONLY_OPTIONS: Final = [option for option in PROGRAM_OPTIONS if option.is_only_for_jobs]
_JOB_OPTIONS: Final = _WORKER_OPTIONS + _JOB_ONLY_OPTIONS

_RUN_DURATIONS: Final = [
    option.key for option in PROGRAM_OPTIONS if option.type is value_types.DURATION
]

# All keys whose values are durations.
DURATIONS: Final = (*PLAN_DURATIONS, *CALL_DURATIONS, *_RUN_DURATIONS, "lifetime", "leeway")

_TYPE_NAMES: Final[dict[type, str]] = {bool: "a boolean", float: "a number", int: "an integer"}

# The keys of a program whose values are numbers or booleans, with the type's name for messages.
# Such a key accepts a string only if it has a variable: `replicas` may be "$N", but not "2".
TYPED_KEYS: Final = {"replicas": "an integer"} | {
    option.key: _TYPE_NAMES[option.type.in_file]
    for option in PROGRAM_OPTIONS
    if option.type.in_file in _TYPE_NAMES
}

NO_VARIABLES: Final = "The key must be the same on every machine. Remove the variable."
INVALID_MACHINES: Final = 'The value is invalid. Write ["HOST"] or "all".'

# The top-level keys that only `waypost deploy --from` uses.
RELEASE_KEYS: Final = "build", "build_timeout", "include"

# The keys of a table whose values grant access to the registry's keys.
KEY_GRANTS: Final = "keys", "keys_read"

BUILD_TIMEOUT_S: Final = 1800

# The pattern for a text with a variable, which may stand for a value of another type.
_HAS_VARIABLE: Final = r"\$"

Stage = Literal["up", "production"]  # Where a file is used: under `waypost up`, or anywhere else.
_Names = tuple[str, ...]
# Only editors check the pattern, as the command has its own messages.
_KeyPatterns = tuple[
    Annotated[str, Meta(extra_json_schema={"pattern": r"^([^/*][^*]*\*?|\*)$"})], ...
]


def _about(text: str, **schema: object) -> Meta:
    """Describe a key. Only editors check ``schema``, as the command has its own messages."""
    return Meta(description=text, extra_json_schema=schema or None)


def _duration(text: str) -> Meta:
    return _about(text, pattern=DURATION_PATTERN)


def _variable(field: str) -> Meta:
    """Describe a key that names the variable with the value of the key ``field``."""
    text = f"The environment variable that holds the value of {field}, if that URL has a secret."
    return _about(text, pattern=VARIABLE_PATTERN)


def duration_text(duration_ms: int) -> str:
    """Format a duration without the units that are zero, such as "2m" for "2m0s"."""
    text = format_duration(duration_ms * 10**6)
    if text.endswith("m0s"):
        text = text.removesuffix("0s")
    if text.endswith("h0m"):
        text = text.removesuffix("0m")
    return text


class _Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class RolloutTable(_Table, frozen=True, kw_only=True):
    """The plan for the rollouts of a service. A rollout that has started keeps its plan."""

    automatic: Annotated[
        bool | UnsetType,
        _about(
            "Whether a new version that starts beside another one is a canary. The default is "
            "true under 'waypost deploy', and otherwise false."
        ),
    ] = UNSET
    steps: Annotated[
        tuple[Annotated[float, _about("A percentage.", minimum=0.01, maximum=100)], ...],
        _about("The increasing limits for the canary's share of the calls, in percent."),
    ] = _PLAN.steps
    hold: Annotated[
        str | UnsetType,
        _duration(
            "The shortest time of each step. By default, the last step lasts 80 s and the others "
            "10 s. If nobody calls the service, the default steps end after 30 s in total."
        ),
    ] = UNSET
    max_error_increase: Annotated[
        float,
        _about(
            "The percentage points by which the error rate may exceed 1.25 times the old "
            "version's.",
            exclusiveMinimum=0,
        ),
    ] = _PLAN.max_error_increase
    max_slowdown: Annotated[
        float,
        _about("The factor by which the latency may exceed the old version's.", exclusiveMinimum=1),
    ] = _PLAN.max_slowdown
    warm_up: Annotated[str, _duration("How long the latency of each new instance is ignored.")] = (
        duration_text(_PLAN.warm_up_ms)
    )
    stall_timeout: Annotated[
        str, _duration("How long a canary that has registered may lack a healthy instance.")
    ] = duration_text(_PLAN.stall_timeout_ms)
    deadline: Annotated[
        str,
        _duration(
            "How long a canary may run in total to get enough calls. This matters only if the "
            "canary still has too few calls when the holds of its steps have ended."
        ),
    ] = duration_text(_PLAN.deadline_ms)
    require_evidence: Annotated[
        bool, _about("Whether a canary without enough calls fails, instead of being accepted.")
    ] = _PLAN.require_evidence
    on_failure: Annotated[
        RolloutFailureAction,
        _about("Whether a rollout that fails returns the calls to the old version, or pauses."),
    ] = _PLAN.on_failure
    witnesses: Annotated[
        _Names, _about("The only consumers whose reports count: identities, or @RULE.")
    ] = ()
    check_url: Annotated[
        str, _about("A webhook that must respond with a 2xx status before each further step.")
    ] = ""
    check_url_env: Annotated[str | UnsetType, _variable("check_url")] = UNSET
    notify_url: Annotated[
        str, _about("A webhook that receives each change of the step or the state.")
    ] = ""
    notify_url_env: Annotated[str | UnsetType, _variable("notify_url")] = UNSET


class CallsTable(_Table, frozen=True, kw_only=True):
    """The settings for all callers of a service. Running callers apply a change at once."""

    policy: Annotated[
        PolicyName | UnsetType,
        _about(
            f"The load-balancing policy. The default is {DEFAULT_POLICY}, or round_robin for TCP."
        ),
    ] = UNSET
    key: Annotated[
        str | UnsetType,
        _about(
            'The key for affinity: "header:NAME", "cookie:NAME", or "caller" for one instance per '
            "calling process.",
            pattern=KEY_PATTERN,
        ),
    ] = UNSET
    max_attempts: Annotated[
        int | UnsetType,
        _about(
            "How often an idempotent request may be sent. Failed connections do not count. The "
            f"default is {DEFAULT_MAX_ATTEMPTS}, but status 500 is then repeated only once on "
            "the same version.",
            minimum=1,
            maximum=ATTEMPTS_MAX,
        ),
    ] = UNSET
    attempt_timeout: Annotated[
        str | UnsetType, _duration("How long each attempt waits for its response to start.")
    ] = UNSET
    deadline: Annotated[
        str | UnsetType, _duration("How long all attempts together wait for a response to start.")
    ] = UNSET
    wait: Annotated[
        str | UnsetType,
        _duration(
            "How long a call waits for the next instance, if the last one has just left. The "
            f"default is {duration_text(DEFAULT_WAIT_MS)}. If it is set, calls also wait for the "
            "first instance."
        ),
    ] = UNSET
    idempotent: Annotated[
        _Names,
        _about(
            'Further calls that may be repeated, as "POST /path" without a query, or as '
            '"/package.Service/Method". A * matches any text.',
            maxItems=GLOBS_MAX,
        ),
    ] = ()
    server_name: Annotated[
        str | UnsetType,
        _about(
            "The Host header and the TLS name, for instances behind an ingress.",
            pattern=SERVER_NAME_PATTERN,
        ),
    ] = UNSET
    keep_connections: Annotated[
        bool | UnsetType,
        _about(
            "Whether the proxy keeps long-lived connections after a failover, a rollback or a "
            "network interruption. By default, it resets them."
        ),
    ] = UNSET


class _ProgramTable(_Table, frozen=True, kw_only=True):
    command: Annotated[
        str | _Names,
        _about(
            "The program and its arguments, as a line with quotes or as a list. No shell runs it, "
            "but $PORT and other variables are replaced."
        ),
    ]
    extends: Annotated[
        str | UnsetType,
        _about(
            "The program in this file whose env, upstreams, calls, keys, keys_read and directory "
            "this one also gets. Its own entries win, lists are joined, and upstreams with a "
            "fixed port are not inherited."
        ),
    ] = UNSET
    directory: Annotated[str, _about("The program's working directory, relative to the file.")] = (
        "."
    )
    env: Annotated[
        dict[str, str | int], _about("Further variables, whose values may use other variables.")
    ] = {}
    replicas: Annotated[
        Annotated[int, Meta(ge=0, le=MACHINE_REPLICAS_MAX)] | str,
        _about(
            "The number of copies on each machine. 0 pauses a service, a worker or a job with a "
            "schedule.",
            pattern=_HAS_VARIABLE,
        ),
    ] = 1
    upstreams: Annotated[
        dict[str, str | int],
        _about(
            "The variables with the addresses of the services that the program calls through the "
            "proxy. A key that is a number is a fixed port on 127.0.0.1."
        ),
    ] = {}
    calls: Annotated[
        _Names, _about("The further services that the program may call, by name from Python.")
    ] = ()
    keys: Annotated[
        _KeyPatterns,
        _about(
            'The prefixes, such as "shop/", or the single keys that the program may read, write '
            "and lock in its namespace."
        ),
    ] = ()
    keys_read: Annotated[
        _KeyPatterns, _about("The prefixes or the single keys that it may only read.")
    ] = ()
    after: Annotated[
        _Names,
        _about(
            "The jobs that must succeed before the program starts. A job without a schedule may "
            "also name services. It then runs once they are accepted, and again whenever a deploy "
            "changes their version."
        ),
    ] = ()
    machines: Annotated[
        Annotated[str, Meta(extra_json_schema={"pattern": f"^all$|{_HAS_VARIABLE}"})]
        | Annotated[_Names, Meta(min_length=1)]
        | UnsetType,
        _about(
            "The host names of the machines on which 'waypost deploy' runs the program, or "
            '"all". A variable may hold several names with commas, and must be the same on every '
            "machine."
        ),
    ] = UNSET
    data: Annotated[
        bool,
        _about(
            "Whether the program gets a folder in $STATE_DIRECTORY that is never deleted. Two "
            "versions then never run together."
        ),
    ] = False
    volumes: Annotated[
        tuple[str, ...],
        _about(
            "The writable folders, relative to the file, that outlive releases. The programs on a "
            "machine that name the same path share it, and run as one user."
        ),
    ] = ()
    temporary: Annotated[
        tuple[str, ...],
        _about(
            "The writable folders, relative to the file, that belong to one replica, and that "
            "'waypost deploy' deletes with it."
        ),
    ] = ()
    memory: Annotated[
        str | UnsetType,
        _about(
            """The limit for each replica, including about 40M for 'waypost run', such as "500M" """
            """or "1.5G". K, M and G are powers of two. Only 'waypost deploy' enforces it, and """
            "'waypost up' ignores it.",
            pattern=MEMORY_PATTERN,
        ),
    ] = UNSET
    only: Annotated[
        Stage | UnsetType,
        _about(
            'With "up", the program is kept out of production, where nothing is declared for it. '
            """With "production", 'waypost up' leaves it out."""
        ),
    ] = UNSET


class DeclaredWorkerTable(_Table, frozen=True, kw_only=True):
    """A worker without its program, as it appears in a file exported from the registry."""

    min_instances: Annotated[
        int,
        _about(
            "The number of running replicas below which the worker has a problem.",
            minimum=0,
            maximum=RECORDED_MAX,
        ),
    ] = DeclaredWorker().min_instances
    singleton: Annotated[
        bool | UnsetType,
        _about(
            "Whether the worker runs on at most one of its machines, while the others wait to take "
            "over. It stops while the registry has no quorum."
        ),
    ] = UNSET


class DeclaredJobTable(_Table, frozen=True, kw_only=True):
    """A job without its program, as it appears in a file exported from the registry."""

    singleton: Annotated[
        bool | UnsetType,
        _about(
            "Whether a job with a schedule runs at most once for each time, on any of its machines "
            "that is up. It stops or waits while the registry has no quorum."
        ),
    ] = UNSET


class _ScheduleTable(DeclaredJobTable, frozen=True, kw_only=True):
    schedule: Annotated[
        str,
        _about(
            'The times at which the job runs in production, such as "03:00" or "Mon *:00", in the '
            "syntax of systemd's OnCalendar. They are in the machine's time zone, unless they name "
            'one, as in "03:00 Europe/Berlin". Without a schedule, a deploy runs the job once.'
        ),
    ] = ""


def _option_field(option: Option, *, is_service: bool) -> tuple[str, Any, UnsetType]:
    """Return the name, the type and the default of an option's key."""
    value_type: Any
    if option.key in TYPED_KEYS:
        value_type = option.type.in_file | str
    elif option.type.in_file is dict:
        value_type = dict[str, str | int]
    elif option.is_repeated:
        value_type = str | _Names
    else:
        value_type = str

    text = f"As {option.flag}. {option.help}"
    if option.is_only_for_jobs:
        text = option.help
    elif option.worker_help and not is_service:
        text = option.worker_help

    if option.type is value_types.DURATION:
        about = _about(text, pattern=f"{DURATION_PATTERN}|{_HAS_VARIABLE}")
    elif option.key in TYPED_KEYS:
        about = _about(text, pattern=_HAS_VARIABLE)
    else:
        about = _about(text)

    annotation: Any = Annotated[value_type | UnsetType, about]
    return option.key, annotation, UNSET


def _program_table(
    name: str, doc: str, options: list[Option], extra: type[_Table] | None = None
) -> type[_ProgramTable]:
    """Create the struct of a program's table, with the common keys and one for each option.

    ``extra`` has the further keys of a worker or a job, and is None for a service.
    """
    is_service = extra is None

    fields = list[tuple[str, Any, Any]]()
    for option in options:
        fields.append(_option_field(option, is_service=is_service))
    if extra is not None:
        for field in msgspec.structs.fields(extra):
            fields.append((field.name, field.type, field.default))

    table = msgspec.defstruct(
        name, fields, bases=(_ProgramTable,), namespace={"__doc__": doc}, frozen=True, kw_only=True
    )
    return cast("type[_ProgramTable]", table)


# A type checker cannot follow structs that are created at run time, so it sees only their base.
if TYPE_CHECKING:
    RunTable = _ProgramTable
    WorkerTable = _ProgramTable
    JobTable = _ProgramTable
else:
    RunTable = _program_table(
        "RunTable",
        "The program of a service, for 'waypost up' and 'waypost run --file'.",
        _SERVICE_OPTIONS,
    )
    WorkerTable = _program_table(
        "WorkerTable",
        "A program that runs all the time without a port, such as the consumer of a queue.",
        _WORKER_OPTIONS,
        DeclaredWorkerTable,
    )
    JobTable = _program_table(
        "JobTable",
        "A program that runs to its end, such as a migration.",
        _JOB_OPTIONS,
        _ScheduleTable,
    )


class ServiceTable(_Table, frozen=True, kw_only=True):
    """A service that is expected to exist, even while it has no instances."""

    min_instances: Annotated[
        int,
        _about(
            "The number of usable instances below which the service is degraded. Those of a "
            "rejected version do not count.",
            minimum=0,
            maximum=INSTANCES_PER_SERVICE_MAX,
        ),
    ] = DeclaredService().min_instances
    mtls: Annotated[
        MtlsMode | UnsetType,
        _about(
            "Whether the instances refuse callers without a certificate and the calls grant. With "
            "either value, the program runs with --mtls. "
            "Omitting the key, or pruning the service, leaves the setting as it is."
        ),
    ] = UNSET
    rollout: Annotated[RolloutTable | UnsetType, _about("The plan for rollouts.")] = UNSET
    calls: Annotated[CallsTable | UnsetType, _about("The settings for all callers.")] = UNSET
    run: Annotated[RunTable | UnsetType, _about("The program, which the registry never sees.")] = (
        UNSET
    )


class _GrantsTable(_Table, frozen=True, kw_only=True):
    namespace: Annotated[
        str, _about("The default namespace, which also applies to these services and keys.")
    ] = ""
    register: Annotated[
        _Names, _about("The services that it may register. A final * matches any text.")
    ] = ()
    calls: Annotated[_Names, _about("The services that it may call and look up.")] = ()
    resolve: Annotated[_Names, _about("The services that it may look up.")] = ()
    operate: Annotated[
        _Names,
        _about(
            "The services that it may declare, drain, split and roll out. That covers their call "
            "settings, including the TLS name that callers verify."
        ),
    ] = ()
    keys: Annotated[_Names, _about("The keys or prefixes that it may read, write and lock.")] = ()
    keys_read: Annotated[_Names, _about("The keys or prefixes that it may read.")] = ()
    agent: Annotated[_Names, _about("The machines for which it may run an agent.")] = ()
    nomad: Annotated[_Names, _about("The machines on which it may remove Nomad's services.")] = ()
    viewer: Annotated[
        bool,
        _about("Whether it may read all but keys and backups, in its namespace if it has one."),
    ] = False


class IdentityTable(_GrantsTable, frozen=True, kw_only=True):
    """An identity, which has exactly the listed grants. Its tokens come from 'waypost rotate'."""

    admin: Annotated[bool, _about("Whether it has all permissions.")] = False
    deploy: Annotated[
        _Names,
        _about("The exact identities whose tokens it may obtain, as their holder."),
    ] = ()


class TrustTable(_GrantsTable, frozen=True, kw_only=True):
    """A trust rule. A workload that logs in has exactly the listed grants, which may use {name}."""

    issuer: Annotated[str, _about("The required 'iss' claim.")]
    audience: Annotated[str, _about("The required 'aud' claim.")]
    claims: Annotated[
        dict[str, str | _Names],
        _about("The glob that each claim must match, or several. One glob may contain {name}."),
    ]
    lowercase_name: Annotated[
        bool, _about("Whether {name} also matches uppercase letters, and converts them.")
    ] = False
    lifetime: Annotated[
        str, _duration("The longest time that a token stays valid after its login.")
    ] = duration_text(LIFETIME_MS)
    leeway: Annotated[
        str, _duration("The tolerated difference between the clocks of the issuer and the nodes.")
    ] = duration_text(LEEWAY_MS)
    jwks_url: Annotated[str, _about("The URL of the issuer's keys, instead of discovery.")] = ""
    jwks_file: Annotated[str, _about("The file on each node that has the issuer's keys.")] = ""
    issuer_ca_file: Annotated[str, _about("The file on each node that has the issuer's CA.")] = ""
    issuer_token_file: Annotated[
        str, _about("The file on each node that has a bearer token for the issuer.")
    ] = ""


class ConfigurationFile(_Table, frozen=True):
    """A file for 'waypost apply'."""

    source: (
        Annotated[str, _about("The name of the configuration that manages the entries.")]
        | UnsetType
    ) = UNSET
    namespace: (
        Annotated[str, _about("The namespace of the file's services, workers and jobs.")]
        | UnsetType
    ) = UNSET
    build: (
        Annotated[str, _about("The shell command that builds a release on each machine.")]
        | UnsetType
    ) = UNSET
    build_timeout: Annotated[str, _duration("How long the build may take.")] = (
        f"{BUILD_TIMEOUT_S // 60}m"
    )
    include: Annotated[
        tuple[str, ...],
        _about("The files and folders that a release also has, such as those that Git ignores."),
    ] = ()
    services: dict[str, ServiceTable] = {}
    workers: dict[str, WorkerTable] = {}
    jobs: dict[str, JobTable] = {}
    identities: dict[str, IdentityTable] = {}
    trust: dict[str, TrustTable] = {}


Table = ServiceTable | DeclaredWorkerTable | DeclaredJobTable | IdentityTable | TrustTable

# The type of the entries of each kind, in the order of an export.
TABLES: Final[dict[EntryKind, type[Table]]] = {
    "services": ServiceTable,
    "workers": DeclaredWorkerTable,
    "jobs": DeclaredJobTable,
    "identities": IdentityTable,
    "trust": TrustTable,
}

# The tables inside a service's table, by key.
INNER_TABLES: Final[dict[str, type[msgspec.Struct]]] = {
    "run": RunTable,
    "calls": CallsTable,
    "rollout": RolloutTable,
}

# The tables of workers and jobs, including their programs, by the name of their section.
WORKER_AND_JOB_TABLES: Final[dict[str, type[RunTable]]] = {"workers": WorkerTable, "jobs": JobTable}

# The keys that both an identity and a trust rule have.
GRANT_KEYS: Final = _GrantsTable.__struct_fields__


def values_of(table: msgspec.Struct) -> dict[str, Any]:
    """Return the keys of a table that differ from their defaults, the required ones first."""
    fields = sorted(msgspec.structs.fields(table), key=lambda field: not field.required)

    values = dict[str, Any]()
    for field in fields:
        value = getattr(table, field.name)
        if value != field.default:
            values[field.name] = values_of(value) if isinstance(value, _Table) else value
    return values
