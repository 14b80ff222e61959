"""The settings that a service gives to all of its callers.

Sources: gRPC's service config (gRFC A2 and A6), and Consul's service defaults.
"""

import re
from typing import Final, Literal

import msgspec

from waypost.errors import Invalid

PolicyName = Literal["affinity", "least_response_time", "random", "round_robin", "weighted"]
"""The name of a load-balancing policy."""

DEFAULT_POLICY: Final[PolicyName] = "least_response_time"
DEFAULT_MAX_ATTEMPTS: Final = 3
"""Three attempts reach every replica of a typical small service."""
DEFAULT_WAIT_MS: Final = 3_000
"""The wait covers a quick restart. HAProxy's default retries take as long."""
CALLER_KEY: Final = "caller"
"""The affinity key that gives each calling process one instance."""
KEY_PATTERN: Final = "^(caller|(header|cookie):[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128})$"
"""Header and cookie names are tokens (RFC 9110, section 5.6.2)."""
SERVER_NAME_PATTERN: Final = r"^(?=.{1,253}$)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*$"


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
    """How long a call waits for the next instance, if the last one has just left."""
    idempotent: tuple[str, ...] = ()
    """Globs of further calls that may be repeated, such as "POST /search*" or "/shop.Orders/*"."""
    server_name: str | None = None
    """The `Host` and the TLS name for all instances, instead of the name in the caller's URL."""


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
