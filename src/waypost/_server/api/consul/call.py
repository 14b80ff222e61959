"""One call: what a request to Consul's API asks, waits for and writes, and what it is answered.

Numbers are JSON numbers, lists are never null, and an index is never 0: clients take that for
"nothing changed", or refuse it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeVar

import msgspec
from starlette.requests import Request

from waypost._protocol.commands import CheckCommand, Command, Sweep
from waypost._protocol.health_checks import NodeName
from waypost._protocol.ip import is_loopback
from waypost._protocol.wire import Resolve
from waypost._server.api.consul.blocking_queries import DigestTable, Table, Topic
from waypost._server.api.consul.bodies import decode
from waypost._server.api.consul.catalog_view import CatalogView
from waypost._server.api.consul.errors import ConsulError, NoLeader
from waypost._server.api.consul.filters import Test, parse
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.api.consul.state import ConsulState
from waypost._server.api.http_server.app import (
    AsgiResponse,
    BufferedResponse,
    ChunkedResponse,
    Header,
    Headers,
)
from waypost._server.api.http_server.requests import read_body, sender_of
from waypost._server.registry.operations.checks import validate_check_command
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import (
    TooStale,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownNode,
    UnknownService,
)
from waypost.model import PLAIN_QUERY, Revision

JSON: Final = b"application/json"
LEADER_AGE_MS_MAX: Final = 500
"""A leader without contact to a majority for longer may have been replaced; Consul's steps down."""
AGE_S_MAX: Final = 365 * 24 * 3600
"""Clients hold an age as nanoseconds in 64 bits: an unknown age must not overflow them."""
_GONE: Final = (UnknownService, UnknownInstance, UnknownCheck, UnknownNode)

_T = TypeVar("_T")
encode_json: Final = msgspec.json.Encoder().encode


class Call:
    """One request, as its handler sees it."""

    __slots__ = (
        "_age_ms",
        "_request",
        "client_address",
        "query",
        "reads",
        "registry",
        "rest",
        "state",
    )

    def __init__(
        self,
        registry: NodeRegistry,
        state: ConsulState,
        rest: str,
        query: ConsulQuery,
        client_address: str,
        request: Request,
    ) -> None:
        self.state = state
        self.registry = registry
        self.reads = state.reads
        self.rest = rest
        """The part of the path that the operation leaves open, percent-decoded."""
        self.query = query
        self.client_address = client_address
        """The address of the client."""
        self._request = request
        self._age_ms = 0
        """Of what the answer has from other sites."""

    @property
    def scripts_on(self) -> NodeName:
        """This node, if the caller may have it run scripts: a program on its machine; else ""."""
        sender = self.sender
        return self.registry.scripts_on if sender and is_loopback(sender) else ""

    @property
    def sender(self) -> str:
        """The caller's address; empty if it sent the request on behalf of somebody else."""
        return sender_of(self.client_address, self.query.headers)

    async def content(self) -> bytes:
        return await read_body(self._request)

    async def body(self, form: type[_T]) -> _T:
        return decode(await self.content(), form)

    async def read(self, topic: Topic) -> Revision:
        """Wait until the answer can be as consistent and as new as the request demands.

        Returns its index; make the answer before anything else is awaited.
        """
        query = self.query
        self.check_datacenter()
        query.check_cache_control()
        since, wait_s = query.index, query.wait_s
        await self._make_fresh()
        if self.reads.revision == 0:
            # No index may be 0, and a client that got 1 instead would miss the first change.
            with contextlib.suppress(Unavailable):
                await self.registry.write([Sweep()])
        index = await self.hold(topic, since, wait_s)
        if since and query.consistency != "default":  # the wait took time: make it fresh again
            await self._make_fresh()
        return max(index, topic.index())

    async def read_service(self, name: str) -> tuple[Revision, str, list[ConsulState]]:
        """The same for a name.  Also returns its service, and the states of its sites."""
        state, query = self.state, self.query
        if not self.reads.site_names or query.datacenter or name == OWN_SERVICE:
            return await self.read(state.topic_at_site(name, query.index)), name, [state]
        across = self.reads.across_sites()
        topic = state.topic_across_sites(name, query.index)
        if query.consistency == "consistent":
            await across.catch_up(name)
        index = await self.read(topic)
        self._age_ms = across.age_ms_of(
            name, query.max_stale_ms if query.consistency == "stale" else -1
        )
        found = across.locate(name)
        states = [state] if found.includes_here else []
        states += [state.sites[site.name] for site in found.sites]
        return index, found.service, states if found.instances else []

    async def read_digests(self, table: DigestTable) -> Revision:
        """The same for a table that takes a while to bring up to date."""
        if self.query.index:
            await table.refresh()
        index = await self.read(table)
        await table.refresh()
        return max(index, table.index())

    async def hold(self, topic: Topic, since: Revision, wait_s: float) -> Revision:
        """Wait until a topic has changed since that revision, or the time is up."""
        return await self.state.waits.hold(topic, since, wait_s, self._request.receive)

    async def _make_fresh(self) -> None:
        reads, consistency = self.reads, self.query.consistency
        try:
            if consistency == "consistent":
                await reads.make_fresh(Resolve("", PLAIN_QUERY, "linearizable"))
            elif consistency == "stale":
                max_stale_ms = self.query.max_stale_ms
                try:
                    await reads.make_fresh(Resolve("", PLAIN_QUERY, "default", max_stale_ms))
                except TooStale:  # then Consul asks the leader
                    await reads.make_fresh(Resolve("", PLAIN_QUERY, "linearizable"))
        except Unavailable as error:
            if not reads.leader:
                raise NoLeader(f"No cluster leader: {error.message}") from None
            raise

    async def make_certain(self) -> None:
        """Catch up with every write that any node has acknowledged."""
        await self.reads.make_fresh(Resolve("", PLAIN_QUERY, "linearizable"))

    async def write(self, commands: list[Command], *, may_be_gone: bool = False) -> Revision:
        """Commit commands in one entry, and wait until this node has applied it.

        Raises the first error; with ``may_be_gone``, what no longer exists is not an error.
        """
        if not commands:
            return self.reads.revision
        for command in commands:
            if isinstance(command, CheckCommand):
                validate_check_command(command, self.scripts_on)
        done = await self.registry.write(commands)
        for outcome in done.outcomes:
            if type(outcome) is not int:
                with contextlib.suppress(*(_GONE if may_be_gone else ())):
                    unwrap(outcome)
        await self.written(done.revision)
        return done.revision

    async def written(self, revision: Revision) -> None:
        """Wait until this node has applied a write, so that its client can read it here."""
        if revision > self.reads.revision:
            with contextlib.suppress(TooStale):
                await self.reads.make_fresh(Resolve("", PLAIN_QUERY, min_revision=revision))

    def check_datacenter(self, name: str = "") -> None:
        """Refuse any datacenter but this one."""
        for each in (name, self.query.datacenter):
            if each and each.lower() != self.state.datacenter.lower():
                raise ConsulError(500, "No path to datacenter")

    def view(self) -> CatalogView:
        """The catalog as it is now, in Consul's JSON."""
        return self.state.view()

    def filter(self, fields: Mapping[str, Any]) -> Test | None:
        """Compile the request's filter for data with these fields."""
        expression = self.query.one("filter")
        return parse(expression, fields) if expression.strip() else None

    def reply(self, value: Any, index: Revision) -> BufferedResponse:
        """Answer a read."""
        return self.plain(value, headers=self.headers(index))

    async def reply_cached(
        self, name: str, table: Table, index: Revision, make: Callable[[], Awaitable[list[bytes]]]
    ) -> AsgiResponse:
        """Answer a read of a whole table; ``make`` makes its JSON if none is cached."""
        is_own = self.query.is_narrowed or "filter" in self.query
        parts = await (make() if is_own else self.state.cached(name, table, make))
        if self.query.is_pretty:
            return self.reply(msgspec.Raw(b"".join(parts)), index)
        return ChunkedResponse(parts, JSON, self.headers(index))

    def headers(self, index: Revision) -> Headers:
        """What a read says of itself."""
        return read_headers(self.reads, index, self.query, self._age_ms)

    def plain(
        self, value: Any, status: int = 200, headers: Iterable[Header] = ()
    ) -> BufferedResponse:
        """Answer with a value that has no index: of the agent, of the node, or of a write."""
        body = encode_json(value)
        if self.query.is_pretty:
            body = msgspec.json.format(body, indent=4) + b"\n"
        return BufferedResponse.of(body, status, JSON, headers)


def read_headers(
    reads: ReadView, index: Revision, query: ConsulQuery | None = None, age_ms: int = 0
) -> Headers:
    """The headers of a read: its index, how old it may be, and how consistent."""
    age_ms = age_ms or reads.age_ms
    is_leader = reads.source == "leader" and age_ms <= LEADER_AGE_MS_MAX
    effective = b"leader" if is_leader else b"stale"
    headers: Headers = []
    if query is not None:
        consistency = query.consistency
        if consistency != "default":
            effective = consistency.encode()
        if query.is_cached:
            headers = [(b"x-cache", b"HIT"), (b"age", b"%d" % min(age_ms // 1000, AGE_S_MAX))]
    is_known = is_leader or bool(reads.leader)
    if effective == b"consistent":
        age_ms = 0
    return [
        (b"x-consul-index", b"%d" % index),
        (b"x-consul-knownleader", b"true" if is_known else b"false"),
        (b"x-consul-lastcontact", b"%d" % min(age_ms, 1_000 * AGE_S_MAX)),
        (b"x-consul-effective-consistency", effective),
        (b"x-consul-default-acl-policy", b"allow"),
        (b"x-consul-query-backend", b"blocking-query"),
        *headers,
    ]


Handler = Callable[[Call], Awaitable[AsgiResponse]]


def is_here(client_address: str) -> bool:
    """Whether a caller is on this machine; one without an address is."""
    return not client_address or is_loopback(client_address)
