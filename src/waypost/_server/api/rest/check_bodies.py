"""The JSON request and response bodies for health checks.

The API gives durations in seconds, and the registry stores them in milliseconds. The limits in the
annotations only appear in ``/openapi.json``. The registry validates the values later.
"""

import math
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from waypost._base.protocol.health_checks import (
    INTERVAL_MS_DEFAULT,
    Check,
    CheckKind,
    CheckState,
    CheckStatus,
    OpenKind,
)
from waypost._server.api.rest.field_types import ID_SCHEMA, documented
from waypost.errors import Invalid
from waypost.model import Revision, validate_instance_id
from waypost.model._limits import (
    BODY_CHARS_MAX,
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    DEREGISTER_AFTER_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    TARGET_CHARS_MAX,
)

_HEADER_NAME: Final = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}$"
_HEADER_VALUE: Final = rf"^[ -~]{{0,{HEADER_CHARS_MAX}}}$"
_InARow = Meta(extra_json_schema={"minimum": 1, "maximum": IN_A_ROW_MAX})
_HUGE_S: Final = 1e12  # A number of seconds above every valid duration.

# A duration above the minimum and below the maximum of every duration field.
_ROUND_UP_FROM_MS: Final = 1e6


def _seconds(description: str, least_ms: int, most_ms: int, *, allows_zero: bool = False) -> Meta:
    """Document a duration in seconds, whose limits are given in milliseconds."""
    span = {"type": "number", "minimum": least_ms / 1000, "maximum": most_ms / 1000}
    if allows_zero:
        return documented(description, anyOf=[{"const": 0}, span])
    return documented(description, **span)


class _CheckDefinition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The definition of a health check."""

    kind: OpenKind
    """The kind of check."""
    target: Annotated[
        str,
        documented(
            "The target of the check: a URL for HTTP, host:port for TCP, host:port/service for "
            "gRPC, or service/instance for an alias. Leave it empty for ttl and manual checks.",
            maxLength=TARGET_CHARS_MAX,
        ),
    ] = ""
    interval: Annotated[
        float, _seconds("The time between probes, in seconds.", INTERVAL_MS_MIN, INTERVAL_MS_MAX)
    ] = INTERVAL_MS_DEFAULT / 1000
    timeout: Annotated[
        float,
        _seconds(
            "The probe timeout in seconds, or 0 for the default of 10 seconds.",
            1,
            INTERVAL_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    ttl: Annotated[
        float,
        _seconds(
            "How long a reported result stays valid, in seconds.",
            CHECK_TTL_MS_MIN,
            CHECK_TTL_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    method: Annotated[str, Meta(extra_json_schema={"pattern": "^[A-Z]{1,16}$"})] = "GET"
    """The method of an HTTP check."""
    headers: Annotated[
        dict[
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_NAME})],
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_VALUE})],
        ],
        Meta(extra_json_schema={"maxProperties": HEADERS_MAX}),
    ] = {}
    """The request headers of an HTTP check."""
    body: Annotated[str, Meta(extra_json_schema={"maxLength": BODY_CHARS_MAX})] = ""
    """The request body of an HTTP check."""
    tls: bool = False
    """Whether a TCP or gRPC check uses TLS."""
    tls_skip_verify: bool = False
    """Whether to accept any certificate."""
    follow_redirects: bool = True
    """Whether an HTTP check follows redirects."""
    up_after: Annotated[int, _InARow] = 2
    """The number of consecutive successes after which the check passes."""
    down_after: Annotated[int, _InARow] = 2
    """The number of consecutive failures after which the check is critical."""
    deregister_after: Annotated[
        float,
        _seconds(
            "Deregister the instance after the check has been critical for this many seconds. "
            "Use 0 to never deregister it.",
            1_000,
            DEREGISTER_AFTER_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    name: str = ""
    """A human-readable name."""
    notes: str = ""
    """A human-readable description."""

    def check(self, check_id: str) -> Check:
        """Convert this definition to a ``Check``. Raise ``Invalid`` if a field has no effect."""
        for field, kinds in _KINDS_BY_FIELD.items():
            if self.kind not in kinds and getattr(self, field) != getattr(_DEFAULT_CHECK, field):
                raise Invalid(
                    f"The field {field!r} has no effect on a check of the kind {self.kind!r}. "
                    "Remove the field.",
                    field=f"check.{field}",
                )

        return Check(
            id=check_id,
            name=self.name,
            kind=self.kind,
            target=self.target,
            interval_ms=_ms(self.interval),
            timeout_ms=_ms(self.timeout),
            ttl_ms=_ms(self.ttl),
            method=self.method,
            headers=self.headers,
            body=self.body,
            tls_skip_verify=self.tls_skip_verify,
            up_after=self.up_after,
            down_after=self.down_after,
            deregister_after_ms=_ms(self.deregister_after),
            notes=self.notes,
            tls=self.tls,
            follow_redirects=self.follow_redirects,
        )


_DEFAULT_CHECK: Final = _CheckDefinition(kind="manual")

# The kinds of check that use each field, for the fields that not all kinds use.
_KINDS_BY_FIELD: Final = {
    "method": ("http",),
    "headers": ("http",),
    "body": ("http",),
    "follow_redirects": ("http",),
    "timeout": ("http", "tcp", "grpc"),
    "tls_skip_verify": ("http", "tcp", "grpc"),
    "interval": ("http", "tcp", "grpc", "alias"),
    "tls": ("tcp", "grpc"),
    "ttl": ("ttl",),
}


class CheckBody(_CheckDefinition, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The definition of a health check."""

    status: Annotated[
        Literal["", "passing", "warning", "critical"],
        documented(
            "The initial status of a new check, until its first result. An existing check keeps "
            "its current status."
        ),
    ] = ""


class OwnCheck(_CheckDefinition, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A health check that is included in a registration."""

    id: Annotated[
        str,
        documented(
            "The check id, which must be unique within the instance.", pattern=ID_SCHEMA["pattern"]
        ),
    ]

    def own(self) -> Check:
        """Convert this definition to a ``Check``. Raise ``Invalid`` if the id is malformed."""
        validate_instance_id(self.id)
        return self.check(self.id)


class CheckReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The reported result of a health check."""

    status: CheckStatus
    """The result."""
    output: Annotated[str, documented("Human-readable output, truncated to 4 KiB.")] = ""


class CheckView(msgspec.Struct, frozen=True, kw_only=True):
    """A health check and its latest result."""

    id: str
    """The check id, which is unique within the instance."""
    kind: CheckKind
    """The kind of check."""
    target: str
    """The URL, address or instance that is checked."""
    args: tuple[str, ...]
    """The command line of a script check."""
    runs_on: str
    """The node that runs a script check."""
    interval: float
    """The time between probes, in seconds."""
    timeout: float
    """The probe timeout in seconds, or 0 for the default."""
    ttl: float
    """How long a reported result stays valid, in seconds."""
    method: str
    """The method of an HTTP check."""
    headers: dict[str, str]
    """The request headers of an HTTP check."""
    body: str
    """The request body of an HTTP check."""
    tls: bool
    """Whether a TCP or gRPC check uses TLS."""
    tls_skip_verify: bool
    """Whether the check accepts any certificate."""
    follow_redirects: bool
    """Whether an HTTP check follows redirects."""
    up_after: int
    """The number of consecutive successes after which the check passes."""
    down_after: int
    """The number of consecutive failures after which the check is critical."""
    deregister_after: float
    """How long the check may be critical before the instance is deregistered, or 0 for no limit."""
    name: str
    """A human-readable name."""
    notes: str
    """A human-readable description."""
    status: CheckStatus
    """The latest result."""
    output: str
    """The human-readable output of the check."""
    since_ms: int
    """The time at which the status last changed, as Unix time in milliseconds."""
    revision: Revision
    """The revision of the check's last change."""


class ChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The health checks of an instance, sorted by id."""

    revision: Revision
    """The latest change that the response includes."""
    checks: list[CheckView]
    """The checks and their latest results."""


def check_view(state: CheckState) -> CheckView:
    check = state.check
    return CheckView(
        id=check.id,
        kind=check.kind,
        target=check.target,
        args=check.args,
        runs_on=check.runs_on,
        interval=check.interval_ms / 1000,
        timeout=check.probe_timeout_ms / 1000,
        ttl=check.ttl_ms / 1000,
        method=check.method,
        headers=check.headers,
        body=check.body,
        tls=check.tls,
        tls_skip_verify=check.tls_skip_verify,
        follow_redirects=check.follow_redirects,
        up_after=check.up_after,
        down_after=check.down_after,
        deregister_after=check.deregister_after_ms / 1000,
        name=check.name,
        notes=check.notes,
        status=state.status,
        output=state.output,
        since_ms=state.since_ms,
        revision=state.revision,
    )


def _ms(seconds: float) -> int:
    """Convert seconds to whole milliseconds, so that an invalid duration stays invalid.

    Ordinary rounding could turn a value just outside the valid range into a valid one. Therefore
    small values are rounded down, and large values are rounded up.
    """
    finite = min(max(seconds, -1.0), _HUGE_S)  # Infinity cannot be rounded.
    exact = round(finite * 1000, 6)  # Remove the error of the floating-point multiplication.
    whole = math.floor(exact) if exact < _ROUND_UP_FROM_MS else math.ceil(exact)

    if whole == 0 and seconds != 0:
        return -1  # A tiny duration must fail validation, but 0 would be accepted as "not set".
    return whole
