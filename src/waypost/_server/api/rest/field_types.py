"""The annotated types of the fields in REST request bodies.

An annotation adds a description and JSON Schema limits to ``/openapi.json``. The limits in
``extra_json_schema`` are only documentation. The values are validated by ``waypost.model``, which
gives better error messages than a schema would.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final

from msgspec import Meta

from waypost._server.catalog.instances.registrations import INCARNATION_MAX
from waypost.model._limits import (
    HOST_CHARS_MAX,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    SERVICE_PATTERN,
    TEXT_PATTERN,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WEIGHT_MAX,
    WHY_CHARS_MAX,
)

# The longest drain deadline that a client may request. The request stays open during the drain, so
# the deadline needs an upper bound.
DRAIN_S_MAX: Final = 300.0

SERVICE_SCHEMA: Final[Mapping[str, Any]] = {"type": "string", "pattern": SERVICE_PATTERN}
ID_SCHEMA: Final[Mapping[str, Any]] = {
    "type": "string",
    "pattern": "^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$",
}


def documented(description: str, **schema: Any) -> Meta:
    """Return an annotation with a description and JSON Schema keywords, such as ``minimum``."""
    return Meta(description=description, extra_json_schema=schema or None)


Host = Annotated[
    str,
    documented(
        "The host name or IP address that consumers connect to.",
        anyOf=[{"pattern": f"^[A-Za-z0-9._%-]{{1,{HOST_CHARS_MAX}}}$"}, {"format": "ipv6"}],
    ),
]
Port = Annotated[
    int, documented("The port that the instance listens on.", minimum=1, maximum=65_535)
]
Weight = Annotated[
    Annotated[float, Meta(extra_json_schema={"minimum": 0, "maximum": WEIGHT_MAX})] | None,
    documented(
        "The share of traffic relative to the other instances. Use 0 for no traffic, or null "
        "for the default of 1."
    ),
]
Text = Annotated[str, Meta(extra_json_schema={"pattern": TEXT_PATTERN})]
Key = Annotated[str, Meta(extra_json_schema={"pattern": TEXT_PATTERN, "minLength": 1})]
Tags = Annotated[tuple[str, ...], documented("Labels that queries can filter by.")]
Pairs = Annotated[
    dict[Key, Annotated[str, Meta(extra_json_schema={"maxLength": META_VALUE_CHARS_MAX})]],
    documented("Arbitrary key-value metadata for consumers.", maxProperties=META_PAIRS_MAX),
]
Ports = Annotated[
    dict[
        Annotated[str, Meta(extra_json_schema={"minLength": 1})],
        Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": 65_535})],
    ],
    documented("Additional ports, keyed by name."),
]
Ttl = Annotated[
    float,
    documented(
        "The number of seconds after the last renewal at which the instance expires. Use at "
        f"least {TTL_MS_MIN / 1000:g}, or 0 to never expire.",
        anyOf=[
            {"const": 0},
            {"type": "number", "minimum": TTL_MS_MIN / 1000, "maximum": TTL_MS_MAX / 1000},
        ],
    ),
]
Incarnation = Annotated[
    int,
    documented(
        "The incarnation of the instance that the request applies to, or 0 for any.",
        minimum=0,
        maximum=INCARNATION_MAX,
    ),
]
Why = Annotated[
    str, documented("A human-readable reason for the health state.", maxLength=WHY_CHARS_MAX)
]
Seconds = Annotated[
    float, documented("The maximum time to wait, in seconds.", minimum=0, maximum=DRAIN_S_MAX)
]
Service = Annotated[str, Meta(extra_json_schema=dict(SERVICE_SCHEMA))]
Id = Annotated[str, Meta(extra_json_schema=dict(ID_SCHEMA))]
