"""Cache the xDS resources of gRPC clients, for the clients that start during an outage.

An entry has the resources of one service that were sent for one token, and for the namespace that
the client has selected, if any. A running client keeps the entry current, and otherwise the agent
refreshes it like any other lookup. Envoy's wildcard subscription is not cached, because it would
fill the cache with every service.

An entry's key is a token key and a subject. The subject has the namespace and the service, as in
``XDS_SUBJECT + b"team-a orders"``. The token key stands for the token that the client has sent:

- For a token of the client's own, the token key is the token's hash.
- A client that sends no token uses the agent's default token, if there is one. Such clients share
  one token key.
- A client that sends ``NO_TOKEN`` asks to stay anonymous, and does not get the default token.

An entry's account only says whose share of the cache the entry uses.

The node reports a change counter for each service about once per second. The agent calls
``refresh`` when that differs from an entry's ``stamp``.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from waypost._base.protocol.native.change_counters import counter_of, stamp_of
from waypost._compat.agent.cache import XDS_SUBJECT, Entry, Key
from waypost._compat.agent.lookups import Lookups
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import BACKGROUND, NO_TOKEN, Request, Tunnels
from waypost._compat.xds import tunnel as frames
from waypost._compat.xds.messages import DELTA_REQUEST, DELTA_RESPONSE, SOTW_RESPONSE
from waypost._compat.xds.names import service_of
from waypost._compat.xds.nodes import NAMESPACE_PREFIX
from waypost._compat.xds.resources import EDS, LDS, Kind, Resource, Response
from waypost._compat.xds.schema import ANY, Message, encode, parse
from waypost._compat.xds.server import SERVICE
from waypost._compat.xds.tunnel import Opening, Status, Tunnel
from waypost._server.indexes import add_count
from waypost._server.runtime.chunking import cooperatively

# The maximum number of resources in an entry. A service has four, and more for other spellings of
# its name.
RESOURCES_MAX: Final = 64

# The maximum number of entries that one stream can follow. Few programs call more services.
FOLLOWED_MAX: Final = 256

# How long after a response on a stream the agent assumes that the followed entry is current. The
# node pushes a change on the stream at once, but the service's change counter arrives only with the
# node's next periodic report. A counter that advances this soon after a response is therefore taken
# to be about that response.
PUSHED_S: Final = 3.0

_OUTDATED: Final = b""  # A stamp that makes the agent call `refresh` for the entry.

# Serialized `Any` messages by type and name, least recently received first.
Resources = dict[tuple[Kind, str], bytes]

_decode = msgspec.msgpack.Decoder(Resources).decode


class _Contents(NamedTuple):
    """The resources of an entry, with the node's version of them."""

    resources: Resources
    version: str  # The registry's cluster id and its revision, as in `CLUSTER.REVISION`.


class XdsCache:
    """The xDS entries in an agent's cache.

    While the stream that has received an entry's resources is open, the node pushes changes on it.
    The stream then follows the entry, so the entry can stay current without being fetched.
    """

    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups
        self._cache = lookups.cache
        self._followers = Counter[Key]()

    async def record(
        self, response: bytes, namespace: str, request: Request, followed: set[Key]
    ) -> None:
        """Store the resources in a state-of-the-world response that a stream has received.

        ``request`` has the stream's token. ``followed`` has the keys of the entries that the stream
        follows, and this method adds to it.
        """
        message = parse(SOTW_RESPONSE, response)
        token_key = self._lookups.token_key_of(request.token)
        kind = message.type_url
        bodies: Iterable[bytes] = message.resources
        account = self._session.accounts.of(request)
        uses_default_token = not request.token

        async for body in cooperatively(bodies):
            name = _name_of(kind, body)
            key = _key_of(token_key, namespace, name)
            resources = self._resources_of(key)
            if not resources and kind != LDS:
                # Only a listener starts an entry. A gRPC client requests the listener first, so
                # this skips the resources of other kinds of clients.
                continue

            _put_last(resources, kind, name, body)
            contents = _Contents(resources, message.version_info)
            # The change counter for this response has not arrived yet. ``refresh`` sets the stamp.
            self._store(
                key, contents, account, uses_default_token=uses_default_token, stamp=_OUTDATED
            )

            if self._cache.use(key) is None:
                continue  # The entry was not stored, for example because it is too large.
            if not uses_default_token:
                self._cache.tokens[token_key] = request.token  # ``refresh`` needs the token.
            self._follow(key, followed)

    def _follow(self, key: Key, followed: set[Key]) -> None:
        if key not in followed and len(followed) < FOLLOWED_MAX:
            followed.add(key)
            self._followers[key] += 1

    def unfollow(self, followed: set[Key]) -> None:
        """Record that the stream that followed these entries has ended."""
        for key in followed:
            add_count(self._followers, key, -1)

    async def find(
        self, token: str, namespace: str, kind: Kind, names: Iterable[str]
    ) -> tuple[Response, str]:
        """Return a response with the cached resources of these names, and its version."""
        token_key = self._lookups.token_key_of(token)
        resources = list[Resource]()
        version = ""

        self._lookups.honor_revocation()
        async for name in cooperatively(names):
            entry = self._cache.use(_key_of(token_key, namespace, name))
            if entry is None:
                continue
            if body := _decode(entry.body).get((kind, name)):
                resources.append(Resource(name, "", body))
                version = f"{entry.cluster}.{entry.revision}"
        return Response(kind, "cached", resources), version

    def honor_refusal(self, token: str, status: Status) -> None:
        """Update the cache after a node has ended or refused a stream with ``status``.

        If the token has expired, keep its entries, but stop refreshing them with that token. If the
        token was revoked, drop its entries. Any other status changes nothing.
        """
        session = self._session
        token_key = self._lookups.token_key_of(token)
        if status.has_expired_token:
            self._cache.tokens.pop(token_key, None)
        elif status.code == "UNAUTHENTICATED" and session.reporter.is_node_up_to_date:
            # A registry that was restored from a backup has a new cluster id, and refuses all
            # tokens that are newer than the backup. A refusal therefore proves a revocation only if
            # the same cluster has accepted the token before, which an entry from it shows.
            entries = self._cache.entries_for(token_key)
            was_accepted_here = any(entry.cluster == session.cluster for entry in entries)
            if was_accepted_here:
                self._cache.revoke(entries)

    async def refresh(self, entry: Entry) -> None:
        """Replace the resources of an entry with the current ones.

        The entry gets the current stamp if it is up to date afterwards, or if the node has refused
        its token. In all other cases it keeps its stamp, so the agent will try again.
        """
        session = self._session
        current_stamp = stamp_of(session.reporter.change_counters, entry.counters)

        if entry.key in self._followers and time.monotonic() - entry.fetched_s < PUSHED_S:
            # An open stream has just delivered the change, so only mark the entry as current. A
            # refresh would cost every agent a handshake for each change.
            entry.stamp = current_stamp
            return

        is_token_known = entry.uses_default_token or entry.token_key in self._cache.tokens
        if not is_token_known or session.connections.tunnels is None:
            return  # A client must send the token again, or the agent must reconnect.
        client_token = "" if entry.uses_default_token else self._cache.tokens[entry.token_key]

        result = await self._fetch_entry(session.connections.tunnels, entry, client_token)
        if isinstance(result, _Contents):
            self._replace(entry, result, client_token, current_stamp)
            return

        self.honor_refusal(client_token, result)
        if result.code == "UNAUTHENTICATED":
            # Mark the entry as current, because another attempt would fail too.
            entry.stamp = current_stamp

    async def _fetch_entry(
        self, tunnels: Tunnels, entry: Entry, client_token: str
    ) -> _Contents | Status:
        """Return an entry's current contents, or the status with which the node has refused."""
        session = self._session
        async with tunnels.xds_stream(BACKGROUND, client_token) as stream:
            tunnel = Tunnel(stream)
            method = f"{SERVICE}/DeltaAggregatedResources"
            refusal = await tunnel.open(Opening(method, token_for_node(session, client_token)))
            if refusal is not None:
                return refusal

            namespace, _ = _parts_of(entry.subject)
            node = _node_of(session.name, namespace)
            return await _DeltaFetch(tunnel, _decode(entry.body)).run(node)

    def _replace(self, old: Entry, contents: _Contents, client_token: str, stamp: bytes) -> None:
        """Store the result of a refresh in place of the entry that was refreshed."""
        if self._cache.get(old.key) is not old:
            return  # The entry was dropped or replaced while the refresh was running.

        # The token key for clients without a token changes if the agent gains or loses its default
        # token. The entry then moves to a new key.
        key = self._lookups.token_key_of(client_token), old.subject
        self._store(
            key, contents, old.account, uses_default_token=old.uses_default_token, stamp=stamp
        )
        if key != old.key:
            self._cache.drop(old.key)

    def _resources_of(self, key: Key) -> Resources:
        entry = self._cache.get(key)
        return {} if entry is None else _decode(entry.body)

    def _store(
        self,
        key: Key,
        contents: _Contents,
        account: str,
        *,
        uses_default_token: bool,
        stamp: bytes,
    ) -> None:
        """Store an entry with the most recently received resources, or drop it if it has none."""
        resources, version = contents
        if not resources:
            self._cache.drop(key)
            return

        token_key, subject = key
        _, service = _parts_of(subject)
        cluster, _, revision = version.rpartition(".")
        newest = dict(list(resources.items())[-RESOURCES_MAX:])
        # Any made-up name yields a service without endpoints, so such entries are evicted first.
        is_disposable = not any(
            kind == EDS and _unpack(body).endpoints for (kind, _), body in resources.items()
        )

        entry = Entry(
            token_key=token_key,
            account=account,
            subject=subject,
            body=msgspec.msgpack.encode(newest),
            cluster=cluster,
            revision=int(revision),
            request=XDS_SUBJECT,
            uses_default_token=uses_default_token,
            is_disposable=is_disposable,
            counters=(counter_of(service),),
            stamp=stamp,
        )
        # During an outage and shortly after it, a node may wrongly report that a service has no
        # endpoints. The old entry is then kept if only the new one is disposable.
        self._lookups.store_unless_worse(
            entry, test_if_empty=lambda candidate: candidate.is_disposable
        )


def token_for_node(session: AgentSession, client_token: str) -> str:
    """Return the token that the agent sends to a node on behalf of a client."""
    if client_token == NO_TOKEN:
        return ""  # The client has asked to be anonymous, so it does not get the default token.
    return client_token or session.default_token()


def _name_of(kind: Kind, body: bytes) -> str:
    resource = _unpack(body)
    name: str = resource.cluster_name if kind == EDS else resource.name
    return name


def _put_last(resources: Resources, kind: Kind, name: str, body: bytes) -> None:
    """Add or replace a resource, and move it to the end as the most recently received."""
    resources.pop((kind, name), None)
    resources[kind, name] = body


def _key_of(token_key: bytes, namespace: str, name: str) -> Key:
    return token_key, XDS_SUBJECT + f"{namespace} {service_of(name)}".encode()


def _parts_of(subject: bytes) -> tuple[str, str]:
    namespace, _, service = subject.removeprefix(XDS_SUBJECT).decode().partition(" ")
    return namespace, service


def _node_of(machine: str, namespace: str) -> Message:
    return {"id": machine, "cluster": NAMESPACE_PREFIX + namespace if namespace else ""}


def _unpack(body: bytes) -> Any:
    packed = parse(ANY, body)
    return parse(packed.type_url, packed.value)


class _DeltaFetch:
    """Requests the current versions of cached resources on an open delta stream."""

    def __init__(self, tunnel: Tunnel, cached: Resources) -> None:
        self._tunnel = tunnel
        self._resources = dict(cached)
        # The resources that the node has neither sent nor reported as removed.
        self._pending = set(cached)
        self._version = ""

    async def run(self, node: Message) -> _Contents | Status:
        """Return the resources that still exist, or the status if the stream ends too early."""
        await self._subscribe(node)
        while self._pending:
            status = await self._receive(acknowledges=True)
            if status is not None:
                return status

        await self._close()
        return _Contents(self._resources, self._version)

    async def _subscribe(self, node: Message) -> None:
        names = defaultdict[Kind, list[str]](list)
        for kind, name in self._resources:
            names[kind].append(name)

        for kind, subscribed in names.items():
            request = {"node": node, "type_url": kind, "resource_names_subscribe": subscribed}
            await self._tunnel.write(frames.MESSAGE, encode(DELTA_REQUEST, request))

    async def _close(self) -> None:
        """End the stream, and handle any further responses until its status arrives.

        If the stream were just cut off, a running drain would count this client as unconfirmed.
        """
        await self._tunnel.write(frames.HALF_CLOSE)
        status = None
        while status is None:
            # The node reads nothing more, and may already have closed the connection.
            status = await self._receive(acknowledges=False)

    async def _receive(self, *, acknowledges: bool) -> Status | None:
        """Apply the next response. Return the status if the stream ends."""
        frame, size = await self._tunnel.read_header()
        if frame == frames.STATUS:
            return await self._tunnel.read_status(size)

        response = parse(DELTA_RESPONSE, await self._tunnel.read_body(size))
        kind = response.type_url
        self._version = response.system_version_info
        for resource in response.resources:
            self._resources[kind, resource.name] = resource.resource
            self._pending.discard((kind, resource.name))
        for removed in response.removed_resources:
            self._resources.pop((kind, removed), None)
            self._pending.discard((kind, removed))

        if acknowledges:
            ack = {"type_url": kind, "response_nonce": response.nonce}
            await self._tunnel.write(frames.MESSAGE, encode(DELTA_REQUEST, ack))
        return None
