"""The settings that a service gives to all of its callers, and the methods that may be repeated.

Sources: gRPC's service config (gRFC A2 and A6), and Consul's service defaults.
"""

import re
from typing import Final, Literal

import msgspec

from waypost.errors import Invalid

SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS", "TRACE"))
IDEMPOTENT_METHODS: Final = SAFE_METHODS | {"PUT", "DELETE"}  # RFC 9110, section 9.2.2.

PolicyName = Literal["affinity", "least_response_time", "random", "round_robin", "weighted"]
"""The name of a load-balancing policy."""

DEFAULT_POLICY: Final[PolicyName] = "least_response_time"
DEFAULT_MAX_ATTEMPTS: Final = 3  # Three attempts reach every replica of a typical small service.

# The wait covers a quick restart. HAProxy's default retries take as long.
DEFAULT_WAIT_MS: Final = 3_000

CALLER_KEY: Final = "caller"  # The affinity key that gives each calling process one instance.

# Header and cookie names are tokens (RFC 9110, section 5.6.2).
KEY_PATTERN: Final = "^(caller|(header|cookie):[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128})$"

SERVER_NAME_PATTERN: Final = r"^(?=.{1,253}$)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*$"

# More attempts would multiply the load on a service that is already failing.
ATTEMPTS_MAX: Final = 10

# A longer limit is probably a mistake in the unit. To allow longer calls, omit the limit.
TIMEOUT_MS_MAX: Final = 3_600_000
# A waiting call blocks one of the caller's workers, and a longer gap is not a restart.
WAIT_MS_MAX: Final = 60_000
GLOBS_MAX: Final = 32  # Each glob costs a match per call, and becomes a route in xDS.

# This length fits long gRPC method names, and keeps the settings of a service below 8 KiB.
GLOB_CHARS_MAX: Final = 200

# In Java and Node, each wildcard multiplies the time that a match can take.
_WILDCARDS_MAX: Final = 4

# A method and the characters of a path (RFC 3986, section 3.3), which exclude "?" and "[".
_HTTP_GLOB: Final = r"([A-Z][A-Z-]*|\*) [/*][\w.~%!$&'()*+,;=:@/-]*"

_GRPC_GLOB: Final = r"/[\w.*]+/[\w*]+|/[\w.]*\*[\w.*]*"


class CallSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings for the calls to a service. A setting that is missing has its default."""

    policy: PolicyName | None = None
    """The load-balancing policy."""
    key: str | None = None
    """The key of the "affinity" policy: "header:NAME", "cookie:NAME" or "caller"."""
    max_attempts: int | None = None
    """The maximum number of times that a request is sent."""
    attempt_timeout_ms: int | None = None
    """How long each attempt waits for its response to start."""
    deadline_ms: int | None = None
    """How long all attempts together wait for a response to start."""
    wait_ms: int | None = None
    """How long a call waits for the next instance. If it is set, also for the first one."""
    idempotent: tuple[str, ...] = ()
    """Globs of further calls that may be repeated, such as "POST /search*" or "/shop.Orders/*"."""
    server_name: str | None = None
    """The `Host` and the TLS name for all instances, instead of the name in the caller's URL."""
    keep_connections: bool | None = None
    """Whether the proxy keeps long-lived connections after a failover or an interruption."""
    mtls: bool | None = None
    """Whether callers avoid the instances without mutual TLS. Only the registry sets this field."""


NO_CALL_SETTINGS: Final = CallSettings()


def validate_call_settings(calls: CallSettings) -> None:
    """Raise ``Invalid`` if a setting is malformed, out of range or without an effect."""
    if calls.mtls is not None:
        raise Invalid("This is not a call setting. Move it to [services.NAME].", field="mtls")

    if calls.key is not None:
        validate_key(calls.key)
        if calls.policy != "affinity":
            raise Invalid(
                'Only affinity uses a key. Set policy = "affinity", or remove the key.', field="key"
            )
    elif calls.policy == "affinity":
        raise Invalid(
            'Affinity needs a key. Set key to "header:NAME", "cookie:NAME" or "caller".',
            field="policy",
        )

    if calls.max_attempts is not None and not 1 <= calls.max_attempts <= ATTEMPTS_MAX:
        raise Invalid(
            f"The number of attempts is out of range. Use 1 to {ATTEMPTS_MAX}.",
            field="max_attempts",
        )
    _validate_duration("attempt_timeout", calls.attempt_timeout_ms, 1, TIMEOUT_MS_MAX)
    _validate_duration("deadline", calls.deadline_ms, 1, TIMEOUT_MS_MAX)
    _validate_duration("wait", calls.wait_ms, 0, WAIT_MS_MAX)

    if len(calls.idempotent) > GLOBS_MAX:
        raise Invalid(
            f"The list has more than {GLOBS_MAX} patterns. Combine some with '*'.",
            field="idempotent",
        )
    for glob in calls.idempotent:
        _validate_glob(glob)
    if calls.server_name is not None:
        validate_server_name(calls.server_name)


def _validate_duration(name: str, ms: int | None, least_ms: int, most_ms: int) -> None:
    if ms is not None and not least_ms <= ms <= most_ms:
        raise Invalid(
            f"The {name} is out of range. Use {least_ms}ms to {most_ms // 1000}s.",
            field=f"{name}_ms",
        )


def _validate_glob(glob: str) -> None:
    if len(glob) > GLOB_CHARS_MAX or glob.count("*") > _WILDCARDS_MAX:
        raise Invalid(
            f"The pattern {glob[:80]!r} is too long. Use at most {GLOB_CHARS_MAX} characters and "
            f"{_WILDCARDS_MAX} wildcards.",
            field="idempotent",
        )
    if not re.fullmatch(rf"\*|{_HTTP_GLOB}|{_GRPC_GLOB}", glob, re.ASCII):
        raise Invalid(
            f'The pattern {glob[:80]!r} is invalid. Write "POST /path" with an uppercase method '
            'and no query, "/package.Service/Method" or "*", and use only "*" as a wildcard.',
            field="idempotent",
        )


def validate_key(key: str) -> None:
    """Raise ``Invalid`` unless ``key`` names the source of an affinity key."""
    if not re.fullmatch(KEY_PATTERN, key):
        raise Invalid(
            f'The key {key[:80]!r} is invalid. Use "header:NAME", "cookie:NAME" or "caller".',
            field="key",
        )


def validate_server_name(name: str) -> None:
    """Raise ``Invalid`` unless ``name`` is a lowercase DNS name."""
    if not re.fullmatch(SERVER_NAME_PATTERN, name):
        raise Invalid(
            f"The server name {name[:80]!r} is invalid. Use a lowercase DNS name without a scheme "
            'or a port, such as "orders.example.com".',
            field="server_name",
        )
