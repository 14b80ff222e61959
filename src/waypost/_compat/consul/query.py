"""Parse the query parameters and headers of a Consul request.

As in Consul, unknown parameters are ignored, and invalid values are rejected with Consul's error
messages. A flag is set by its presence, so ``?stale`` and ``?stale=`` are equivalent.
"""

import re
from collections.abc import Collection
from typing import Final, Literal
from urllib.parse import quote_plus

from waypost._base.protocol.durations import parse_go_duration
from waypost._compat.consul.errors import ConsulError
from waypost._server.api.http_server.validation import query_pairs

Consistency = Literal["default", "stale", "consistent"]

WAIT_S_DEFAULT: Final = 300.0  # Consul's default wait time for a blocking query.
WAIT_S_MAX: Final = 600.0  # Consul's maximum wait time for a blocking query.

# The largest index that a client may send. Revisions are signed 64-bit integers.
INDEX_MAX: Final = 2**63 - 1

_INDEX: Final = re.compile(r"[0-9]{1,20}")
TRUE: Final = frozenset(("1", "t", "T", "TRUE", "true", "True"))
FALSE: Final = frozenset(("0", "f", "F", "FALSE", "false", "False"))

# The parameters that filter or reformat a list.
_NARROWING: Final = frozenset(("tag", "node-meta", "peer", "pretty", "filter"))

# All parameters that affect the body of a list. Consul also accepts the misspelled "seperator".
_SELECTING: Final = _NARROWING | {"passing", "keys", "recurse", "separator", "seperator", "name"}

# The parameters of reads whose value has no effect.
_FLAGS: Final = frozenset(("keys", "pretty", "raw", "recurse"))

_ENTERPRISE: Final = (
    ("ns", "X-Consul-Namespace", "Namespaces are a Consul Enterprise feature"),
    ("partition", "X-Consul-Partition", "Partitions are a Consul Enterprise feature"),
)
_ENTERPRISE_HEADERS: Final = frozenset(header.lower() for _, header, _ in _ENTERPRISE)


class ConsulQuery:
    __slots__ = ("_values", "headers")

    def __init__(self, query: bytes, headers: dict[str, str]) -> None:
        self._values: dict[str, list[str]] = {}
        self.headers = headers
        if not query:
            return
        for name, value in query_pairs(query):
            self._values.setdefault(name, []).append(value)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def one(self, name: str, default: str = "") -> str:
        values = self._values.get(name)
        return values[0] if values else default

    def all(self, name: str) -> list[str]:
        return self._values.get(name, [])

    def is_set(self, name: str) -> bool:
        """Return True if a flag is present, either without a value or with a true value."""
        if name not in self._values:
            return False
        value = self.one(name)
        if value in FALSE:
            return False
        if value and value not in TRUE:
            raise ConsulError(400, f"Invalid value for ?{name}")
        return True

    @property
    def is_pretty(self) -> bool:
        return "pretty" in self._values

    @property
    def is_narrowed(self) -> bool:
        """True if the request has a filter of any kind, or asks for indented JSON."""
        return not self._values.keys().isdisjoint(_NARROWING)

    @property
    def selection(self) -> str:
        """The parameters that affect the body of a list, for use in a cache key."""
        selecting = [(name, values) for name, values in self._values.items() if name in _SELECTING]
        return repr(sorted(selecting))

    def normalized(self, without: Collection[str]) -> bytes:
        """Return a query string that is the same for all spellings of a read's parameters."""
        parts: list[str] = []
        for name, values in sorted(self._values.items()):
            # A false ``passing`` equals an absent one, and a true one equals the bare flag.
            if name in without or (name == "passing" and values[0] in FALSE):
                continue
            if name in _FLAGS or (name == "passing" and values[0] in ("", *TRUE)):
                parts.append(name)
            else:
                parts += (f"{quote_plus(name)}={quote_plus(value)}" for value in values)
        return "&".join(parts).encode()

    @property
    def datacenter(self) -> str:
        """The requested datacenter, or an empty string for the local one."""
        return self.one("datacenter") or self.one("dc")

    @property
    def index(self) -> int:
        """The last index that the client has seen, or 0 if the query does not block."""
        text = self.one("index")
        if not text:
            return 0
        if not _INDEX.fullmatch(text) or int(text) > INDEX_MAX:
            raise ConsulError(400, "Invalid index")
        return int(text)

    @property
    def wait_s(self) -> float:
        text = self.one("wait")
        if not text:
            return WAIT_S_DEFAULT

        try:
            seconds = parse_go_duration(text) / 1e9
        except ValueError:
            raise ConsulError(400, "Invalid wait time") from None
        if seconds <= 0:
            return WAIT_S_DEFAULT
        return min(seconds, WAIT_S_MAX)

    @property
    def max_stale_ms(self) -> int:
        """The maximum age of a stale response in milliseconds, or -1 for no limit."""
        text = self.one("max_stale")
        if not text:
            return -1
        try:
            return parse_go_duration(text) // 1_000_000
        except ValueError:
            raise ConsulError(400, f'Invalid max_stale value "{text[:80]}"') from None

    @property
    def is_cached(self) -> bool:
        """True if the request has the ``cached`` parameter.

        There is no separate cache. Such requests are served from this node's copy of the catalog.
        """
        return "cached" in self._values

    @property
    def consistency(self) -> Consistency:
        is_stale = "stale" in self._values
        if "consistent" in self._values:
            if is_stale:
                raise ConsulError(
                    400, "Cannot specify ?stale with ?consistent, conflicting semantics."
                )
            if self.is_cached:
                raise ConsulError(
                    400, "Cannot specify ?cached with ?consistent, conflicting semantics."
                )
            return "consistent"

        return "stale" if is_stale or "max_stale" in self._values else "default"

    def check_enterprise(self) -> None:
        """Reject namespaces and partitions, as the community edition of Consul does."""
        if not self._values and _ENTERPRISE_HEADERS.isdisjoint(self.headers):
            return
        for parameter, header, feature in _ENTERPRISE:
            if self.headers.get(header.lower()):
                raise ConsulError(400, f'Invalid header: "{header}" - {feature}')
            if self.one(parameter):
                raise ConsulError(400, f'Invalid query parameter: "{parameter}" - {feature}')
