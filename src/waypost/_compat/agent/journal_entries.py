"""Recognize the Consul requests that an agent's journal keeps, and turn them into entries.

These are the requests that change a service, a check or a maintenance flag of this machine, and the
logouts. The thing that a request changes is called its *subject*. For example,
``PUT /v1/agent/service/deregister/web-1`` becomes a removal with the kind "service" and the id
"web-1".
"""

import time
from typing import Final, Literal, get_args

import msgspec

from waypost._compat.agent.tunnels import NO_TOKEN, Request
from waypost._compat.consul.agent_services import NODE_MAINTENANCE
from waypost._compat.consul.bodies import decode
from waypost._compat.consul.check_forms import CheckForm, read_check
from waypost._compat.consul.check_view import MAINTENANCE
from waypost._compat.consul.names import qualified_id
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.service_forms import ServiceForm, inline_checks, validate_service_form
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.health_checks import abbreviated
from waypost._protocol.native.agent_wire import AgentEntries

_ENTRY_BYTES: Final = 512

Kind = Literal["service", "check", "maintenance", "status", "logout"]
"""The kinds of requests, in the order in which they are repeated. Each needs the ones before it.

A "status" is an update of a TTL check. A logout is last, because it ends the token of the others.
"""
KIND_ORDER: Final = {kind: at for at, kind in enumerate(get_args(Kind))}
_KINDS_BY_PATH: Final[dict[str, Kind]] = {
    "service/deregister": "service",
    "service/maintenance": "maintenance",
    "check/deregister": "check",
    "check/pass": "status",
    "check/warn": "status",
    "check/fail": "status",
    "check/update": "status",
}


class Entry(msgspec.Struct):
    """A request that changes one service, check or maintenance flag, or ends a token."""

    kind: Kind
    id: str
    """The id of the service or check, "" for the machine's maintenance flag, or a token's hash."""
    request: Request
    is_removal: bool = False
    """True if the request deregisters its subject, or ends its maintenance."""
    is_inline: bool = False
    """True if the request removes a check that was registered together with its service."""
    account: str = ""
    """The identity or client address whose share of the journal this entry uses."""
    is_pending: bool = True
    attempts: int = 0
    """The number of times that the request has failed with an error that may be temporary."""
    expired_hash: bytes = b""
    """The hash of the agent's default token, if the request failed because it had expired."""
    arrived_s: float = msgspec.field(default_factory=time.monotonic)
    arrival_position: int = msgspec.field(default=0, name="position")
    """The position of the request's arrival in the journal's sequence of events."""
    confirmation_position: int = msgspec.field(default=0, name="confirmed")
    """The position of the registry's confirmation, or 0 if this process has received none."""

    @property
    def key(self) -> tuple[Kind, str, str]:
        """The subject. It includes the token, so that no client can replace another's entry."""
        return self.kind, self.id, self.request.token

    @property
    def size(self) -> int:
        """An estimate of the memory that the entry uses, in bytes."""
        request = self.request
        head = len(request.token) + sum(len(value) for _, value in request.headers)
        return _ENTRY_BYTES + len(self.id) + head + len(request.body) + 2 * len(request.target)

    def waits_for_new_token(self, default_hash: bytes) -> bool:
        """Return True if the request has failed with this default token, which has expired."""
        return self.expired_hash == default_hash

    def has_expired(self, listed: AgentEntries) -> bool:
        """Return True if this status is older than its check's TTL, or the check is not listed."""
        ttl_ms = listed.ttls_ms.get(abbreviated(self.id), 0)
        return time.monotonic() - self.arrived_s >= ttl_ms / 1000


def entry_of(path: str, request: Request) -> Entry | None:
    """Return the entry for a request, or None if it is not about this machine.

    Raises:
        ConsulError: The body is invalid.
    """
    is_logout = request.method == "POST" and path == "/v1/acl/logout"
    if is_logout and request.token not in ("", NO_TOKEN):
        # Nomad never repeats a logout. The id keeps the logouts of different tokens apart.
        subject = sha256_of(request.token).hex()[:16]
        return Entry("logout", subject, _without_body(request), is_removal=True)

    if request.method != "PUT" or not path.startswith("/v1/agent/"):
        return None

    path = path.removeprefix("/v1/agent/")
    if path == "service/register":
        return Entry(
            "service", validate_service_form(decode(request.body, ServiceForm)).service_id, request
        )
    if path == "check/register":
        form = decode(request.body, CheckForm)
        return Entry("check", form.check_id, request)
    if path == "maintenance":
        return _maintenance("", request)

    noun, _, rest = path.partition("/")
    verb, _, subject = rest.partition("/")
    kind = _KINDS_BY_PATH.get(f"{noun}/{verb}")
    if not (kind and subject):
        return None
    if kind == "maintenance":
        return _maintenance(subject, request)
    if kind == "status":
        return Entry(kind, subject, request)
    return Entry(kind, subject, _without_body(request), is_removal=True)


def _maintenance(service_id: str, request: Request) -> Entry:
    is_on = ConsulQuery(request.target.partition(b"?")[2], {}).is_set("enable")
    return Entry("maintenance", service_id, _without_body(request), is_removal=not is_on)


def _without_body(request: Request) -> Request:
    """Drop a body that the registry ignores, so that it takes no space from other removals."""
    return msgspec.structs.replace(request, body=b"")


def validate_checks(entry: Entry) -> None:
    """Raise ``ConsulError`` if the registry would reject a check in a registration."""
    for _, form in checks_of(entry):
        # Only the form is validated, so the other arguments are placeholders.
        read_check(form, check_id="check", name="", alias="service/instance")


def checks_of(entry: Entry) -> list[tuple[str, CheckForm]]:
    """Return the id and the definition of each check that an entry registers."""
    if entry.is_removal or entry.kind not in ("service", "check"):
        return []
    if entry.kind == "check":
        return [(entry.id, decode(entry.request.body, CheckForm))]
    return inline_checks(entry.id, decode(entry.request.body, ServiceForm))


class ListedSubjects:
    """The services, checks and maintenance flags that the catalog lists on one machine."""

    def __init__(self, listing: AgentEntries, machine: str) -> None:
        self._machine = machine
        self._instance_ids = set(listing.instances)
        self._check_ids = listing.ttls_ms.keys()  # It has every check, also those without a TTL.

    def has_subject_of(self, entry: Entry) -> bool:
        if entry.kind == "check":
            return abbreviated(entry.id) in self._check_ids
        if entry.kind == "maintenance":
            # A maintenance flag is listed as a check with a fixed id. An operator's maintenance is
            # stored as an override instead, so it counts as not listed.
            check_id = MAINTENANCE + entry.id if entry.id else NODE_MAINTENANCE
            return abbreviated(check_id) in self._check_ids

        possible_ids = entry.id, qualified_id(entry.id, self._machine)
        return not self._instance_ids.isdisjoint(map(abbreviated, possible_ids))
