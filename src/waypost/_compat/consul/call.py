"""The context of one Consul API request, with helpers to read, write and respond.

In responses, numbers are JSON numbers, lists are never null, and the index is never 0. Clients
either reject an index of 0 or interpret it as "nothing changed".
"""

import contextlib
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.health_checks import NodeName
from waypost._base.protocol.native.commands import CheckCommand, Command, Sweep, all_or_nothing
from waypost._base.protocol.native.wire import Resolve
from waypost._compat.consul.blocking_queries import Topic, WithGrants
from waypost._compat.consul.bodies import decode
from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.filters import Test, match_all, parse
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.state import ConsulState
from waypost._compat.consul.topics import DigestTable, KeyTopic, Table
from waypost._server.api.http_server.app import Response, compacted, response_of
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, Header, Headers
from waypost._server.api.http_server.validation import read_body, sender_of
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.features.checks.operations import validate_check_command
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, identity_name
from waypost._server.registry.namespaces import is_listed
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.reads.shared import Version
from waypost._server.registry.views.filtered import grants_revision
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.errors import require_applied, unwrap
from waypost._server.runtime.chunking import json_array, sorted_cooperatively
from waypost.errors import TooStale, Unavailable
from waypost.model import PLAIN_QUERY, Revision, ServiceName

JSON: Final = b"application/json"

# The time for which a leader still reports itself as leader after its last quorum contact. After
# this time, another node may have been elected, and a Consul leader would have stepped down.
LEADER_AGE_MS_MAX: Final = 500

# The maximum data age reported in response headers. Clients convert the age to nanoseconds in a
# 64-bit integer, which a larger value could overflow.
AGE_S_MAX: Final = 365 * 24 * 3600


Build = Callable[[], Awaitable[list[bytes]]]  # Builds the JSON body of a response, in parts.

encode_json: Final = msgspec.json.Encoder().encode
decode_json: Final = msgspec.json.Decoder().decode


class _ListLane(NamedTuple):
    """Identifies the lists that are built one at a time, which limits their memory.

    A client that sends many different queries to one path therefore delays only its own requests.
    """

    audience: Hashable  # An object that stands for the principal and its current permissions.
    namespace: str
    path: Hashable


class Call(msgspec.Struct):
    features: Features
    registry: NodeRegistry
    state: ConsulState
    reads: ReadView
    rest: str  # The percent-decoded part of the path that matched the route's `{rest}` parameter.
    query: ConsulQuery
    request: Request
    namespace: str
    client_address: str
    # The Waypost agent that forwarded the request, or None if the client connected directly.
    forwarding_agent: ForwardingAgent | None
    # True if the client is on this machine, whichever of its addresses the client used.
    is_local: bool

    @staticmethod
    def of(
        features: Features, state: ConsulState, rest: str, query: ConsulQuery, request: Request
    ) -> Call:
        client = request.client
        address = client.address
        is_local = address == client.own_host or not address or is_loopback(address)
        return Call(
            features=features,
            registry=features.registry,
            state=state,
            reads=state.reads,
            rest=rest,
            query=query,
            request=request,
            namespace=request.namespace,
            client_address=address,
            forwarding_agent=client.agent,
            is_local=is_local,
        )

    def require_rest(self, what: str) -> None:
        """Raise Consul's error unless the path ends with ``what``, such as a service name."""
        if not self.rest:
            raise ConsulError(400, f"Missing {what}")

    def full_key(self, name: str) -> str:
        """Return the full name of the client's key, prefix, lock session or event."""
        return full_key(name, self.namespace)

    def lists(self, service: ServiceName) -> bool:
        """Return True if the client's lists of all services include a service.

        The service must belong to the client's namespace, and the client must be allowed to see it.
        """
        return is_listed(service, self.namespace) and self.reads.catalog.shows(service)

    @property
    def grants_revision(self) -> Revision:
        return grants_revision(self.registry.node.catalog, PRINCIPAL.get())

    @property
    def scripts_on(self) -> NodeName:
        """This node's name if the client may add script checks, otherwise an empty string.

        Only clients on the same machine as this node may add script checks.
        """
        sender = self.sender
        return self.features.checks.scripts_on if sender and is_loopback(sender) else ""

    @property
    def is_remote(self) -> bool:
        """True if the client is on another machine, and connected without an agent."""
        return self.forwarding_agent is None and not self.is_local

    @property
    def sender(self) -> str:
        """The client's address, or "" if a proxy or an agent forwarded the request."""
        if self.forwarding_agent:
            return ""
        return sender_of(self.client_address, self.query.headers)

    async def content(self) -> bytes:
        return await read_body(self.request)

    async def body[T](self, form: type[T]) -> T:
        return decode(self.request.body or await self.content(), form)

    async def read(self, topic: Topic) -> Revision:
        """Wait until the request's consistency mode and blocking index are satisfied.

        Return the index for the response. The caller must read the data afterwards.
        """
        query = self.query
        self.check_datacenter()
        since = query.index
        wait_s = query.wait_s
        await self._make_fresh()

        if self.reads.revision == 0:
            # Nothing has been written yet, but clients reject an index of 0. Reporting 1 instead
            # would make them miss the first write, which gets revision 1. Commit a harmless log
            # entry to advance the revision.
            with contextlib.suppress(Unavailable):
                await self.registry.node.write_own([Sweep()])

        # Clients use the index of a key as its ``ModifyIndex``. The grants cannot filter that
        # response, but a new namespace, which restarts the request, selects another key.
        depends_on_grants = self.request.is_repeated or not isinstance(topic, KeyTopic)
        offset = self._index_offset(topic)
        if depends_on_grants and not self.state.is_remote:
            topic = WithGrants(topic, self.grants_revision)

        index = await self.hold(topic, max(since - offset, 0), wait_s)
        # The data may have become stale while the query was blocked, so check again.
        if since and query.consistency != "default":
            await self._make_fresh()
        return max(index, topic.index()) + offset

    async def read_digests(self, table: DigestTable[Any]) -> Revision:
        """Run a blocking query on a table, and return the index for the response.

        The table is refreshed before and after the wait.
        """
        if self.query.index:
            await table.refresh()
        index = await self.read(table)
        await table.refresh()
        return max(index, table.index() + self._index_offset(table))

    def _index_offset(self, topic: Topic) -> int:
        """Return what the client's grants add to the index of another site's table.

        That site's revisions cannot be compared with the revision of the grants, but their sum
        grows with both. The other topics of a site are ``SpillTopic`` objects, which do the same.
        """
        is_remote_table = self.state.is_remote and isinstance(topic, Table)
        return self.grants_revision if is_remote_table else 0

    async def hold(self, topic: Topic, since: Revision, wait_s: float) -> Revision:
        """Wait until the topic changes after revision ``since`` or ``wait_s`` seconds elapse.

        Return the index for the response.
        """
        return await self.state.waits.hold(topic, since, wait_s, self.request)

    async def _make_fresh(self) -> None:
        """Wait until this node's data is as recent as the request's consistency mode requires."""
        reads = self.reads
        consistency = self.query.consistency
        if consistency == "consistent":
            await self.catch_up_with_leader()
        elif consistency == "stale":
            try:
                await reads.make_fresh(Resolve("", PLAIN_QUERY, "default", self.query.max_stale_ms))
            except TooStale:  # Consul falls back to the leader when max_stale is exceeded.
                await self.catch_up_with_leader()

    async def catch_up_with_leader(self) -> None:
        """Wait until this node has applied every write acknowledged by any node."""
        await self.reads.make_fresh(Resolve("", PLAIN_QUERY, "linearizable"))

    async def write(
        self,
        commands: list[Command],
        *,
        ignore_missing: bool = False,
        validated: Command | None = None,
    ) -> Revision:
        """Commit all of the commands or none, and wait until this node has applied them.

        Args:
            ignore_missing: Whether a removal succeeds if its target no longer exists. It always
                does if it is one of several commands.
            validated: An item of ``commands`` whose fields the caller has already validated.
        """
        if not commands:
            return self.reads.revision

        for command in commands:
            if command is not validated and isinstance(command, CheckCommand):
                validate_check_command(command, self.scripts_on)

        write = all_or_nothing(commands)
        done = await self.registry.submit(write, validated)
        if ignore_missing or len(commands) > 1:
            require_applied(write, done.outcomes)
        else:
            unwrap(done.outcomes[0])

        if done.revision > self.reads.revision:
            await self.wait_until_applied(done.revision)
        return done.revision

    def in_turn(
        self, node: NodeName, service_id: str, register: Callable[[], Awaitable[None]]
    ) -> Awaitable[None]:
        """Call ``register`` after this identity's earlier registrations of the id have ended.

        A registration removes the other services with its id, so it must see the earlier ones.
        """
        lock_key = identity_name(PRINCIPAL.get()), node, service_id
        # Stop waiting for the lock if the client disconnects. An abandoned registration could
        # otherwise undo a later deregistration.
        cancel_on_disconnect = self.request.held_back
        return self.state.registering.run(lock_key, register, cancel_on_disconnect)

    async def wait_until_applied(self, revision: Revision) -> None:
        """Wait until this node has applied ``revision``, so that the client can read its write."""
        if revision > self.reads.revision:
            with contextlib.suppress(TooStale):
                await self.reads.make_fresh(Resolve("", PLAIN_QUERY, min_revision=revision))

    def check_datacenter(self, name: str = "") -> None:
        """Raise an error if ``name`` or the query string refers to another datacenter."""
        for datacenter in (name, self.query.datacenter):
            if datacenter and datacenter.lower() != self.state.datacenter.lower():
                raise ConsulError(500, "No path to datacenter")

    def view(self) -> CatalogView:
        return self.state.view(self.namespace)

    def filter(self, fields: Mapping[str, Any]) -> Test:
        """Compile the request's ``filter`` parameter, or return ``match_all`` if it has none.

        ``fields`` lists the fields that the filter may refer to.
        """
        expression = self.query.one("filter")
        return parse(expression, fields) if expression.strip() else match_all

    def reply(self, value: Any, index: Revision) -> BufferedResponse:
        return self.plain(value, headers=self.headers(index))

    async def reply_shared(
        self,
        index: Revision,
        build: Build,
        topic: Topic | None = None,
        *,
        may_be_missing: bool = False,
    ) -> Response:
        """Respond with a list that is built once for the identical requests of one principal.

        The body is reused until ``topic`` changes, or until anything changes if there is no
        topic. If ``may_be_missing`` is true, the response to an empty list is 404.
        """
        state = self.state
        lane = _ListLane(state.audience, self.namespace, self.request.path)
        cache_key = lane, self.query.selection

        def current_version() -> Version:
            revision = self.reads.revision if topic is None else topic.index()
            # Some lists show the servers, so a change of the servers also outdates the body.
            return Version(revision, state=state.servers())

        parts = await self.cached_body(cache_key, current_version, build, lane)
        if may_be_missing and _is_empty_array(parts):
            return BufferedResponse.of(b"", 404, b"", self.headers(index))
        return response_of(parts, JSON, self.headers(index))

    async def cached_body(
        self, key: Hashable, current_version: Callable[[], Version], build: Build, lane: Hashable
    ) -> list[bytes]:
        """Return a body from the response cache, or build and cache it.

        Args:
            key: Everything that affects the body, apart from the data.
            current_version: Returns the version of the data. An older body is not used.
            lane: Any value. The bodies with equal lanes are built one at a time.
        """
        request = self.request

        async def build_with_size() -> tuple[list[bytes], int]:
            # The size includes the request's path and query, which the cache key may contain.
            parts = self.formatted(await build())
            return parts, sum(map(len, parts)) + len(request.path) + len(request.query_string)

        return await self.state.responses.get(key, current_version, build_with_size, lane)

    def formatted(self, parts: list[bytes]) -> list[bytes]:
        """Join the parts of a JSON body, and indent it if the client asked for that.

        A large body is returned unchanged, because indenting cannot be done in slices.
        """
        parts = compacted(parts)
        if self.query.is_pretty and len(parts) == 1:
            return [msgspec.json.format(parts[0], indent=4) + b"\n"]
        return parts

    def headers(self, index: Revision) -> Headers:
        return read_headers(self.reads, index, self.query)

    def plain(
        self, value: Any, status: int = 200, headers: Iterable[Header] = ()
    ) -> BufferedResponse:
        """Build a JSON response without index headers, as used by agent endpoints and writes."""
        body = encode_json(value)
        if self.query.is_pretty:
            body = msgspec.json.format(body, indent=4) + b"\n"
        return BufferedResponse.of(body, status, JSON, headers)


def _is_empty_array(parts: list[bytes]) -> bool:
    """Return True if a JSON body is ``[]``. An indented body also ends with a newline."""
    return parts[0].rstrip() == b"[]"


async def encode_array(
    values: Iterable[object], start: bytes = b"[", end: bytes = b"]"
) -> list[bytes]:
    """Encode values as a JSON array in time slices, skipping those that are None.

    See ``json_array`` for ``start`` and ``end``.
    """
    return await json_array(
        (b"" if value is None else encode_json(value) for value in values), start, end
    )


async def encode_sorted(members: Mapping[str, object]) -> list[bytes]:
    """Encode a JSON object with sorted keys, as Go encodes a map."""
    return await encode_object((key, members[key]) for key in await sorted_cooperatively(members))


async def encode_object(
    pairs: Iterable[tuple[str, object]], start: bytes = b"{", end: bytes = b"}"
) -> list[bytes]:
    """Encode pairs as a JSON object in time slices, skipping those whose value is None."""
    # Encode each pair as an object of its own, and strip the braces.
    encoded = (b"" if value is None else encode_json({key: value})[1:-1] for key, value in pairs)
    return await json_array(encoded, start, end)


def read_headers(
    reads: ReadView, index: Revision, query: ConsulQuery | None = None, replica_age_ms: int = 0
) -> Headers:
    """Return the headers that report a read's index, staleness and consistency mode.

    If the response has data from other sites, ``replica_age_ms`` is the age of that data. It is
    reported instead of the age of this node's own data.
    """
    age_ms = replica_age_ms or reads.age_ms
    is_leader = reads.source == "leader" and age_ms <= LEADER_AGE_MS_MAX
    knows_leader = is_leader or bool(reads.leader)

    requested = "default" if query is None else query.consistency
    if requested == "default":
        effective = b"leader" if is_leader else b"stale"
    else:
        effective = requested.encode()
    last_contact_ms = 0 if requested == "consistent" else min(age_ms, 1_000 * AGE_S_MAX)

    headers = [
        (b"x-consul-index", b"%d" % index),
        (b"x-consul-knownleader", b"true" if knows_leader else b"false"),
        (b"x-consul-lastcontact", b"%d" % last_contact_ms),
        (b"x-consul-effective-consistency", effective),
        (b"x-consul-default-acl-policy", b"allow"),
        (b"x-consul-query-backend", b"blocking-query"),
    ]
    if query is not None and query.is_cached:
        headers += [(b"x-cache", b"HIT"), (b"age", b"%d" % min(age_ms // 1000, AGE_S_MAX))]
    return headers


Handler = Callable[[Call], Awaitable[Response]]
