"""Cache the xDS resources of gRPC clients, for the clients that start during an outage.

An entry has the resources of one service that were sent for one token, and for the namespace that
the client has selected, if any. A running client keeps the entry current, and otherwise the agent
refreshes it like any other lookup. Envoy's wildcard subscription is not cached, because it would
fill the cache with every service.

A stream *follows* an entry if it has received the entry's resources and is still open. The
``cache`` module defines an entry's owner, subject and stamp.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from waypost._compat.agent.cache import XDS_SUBJECT, Entry, Key
from waypost._compat.agent.lookups import Lookups
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import BACKGROUND, NO_TOKEN, Request
from waypost._compat.xds import tunnel as frames
from waypost._compat.xds.messages import DELTA_REQUEST, DELTA_RESPONSE, SOTW_RESPONSE
from waypost._compat.xds.names import service_of
from waypost._compat.xds.nodes import NAMESPACE_PREFIX
from waypost._compat.xds.resources import EDS, LDS, Kind, Resource
from waypost._compat.xds.schema import ANY, Message, encode, parse
from waypost._compat.xds.server import SERVICE
from waypost._compat.xds.stream import Response
from waypost._compat.xds.tunnel import Opening, Status, Tunnel
from waypost._protocol.native.change_counters import counter_of, stamp_of
from waypost._server.indexes import add_count
from waypost._server.runtime.chunking import cooperatively

RESOURCES_MAX: Final = 64
"""The number of resources in an entry. A service has four, and more for other spellings."""
FOLLOWED_MAX: Final = 256
"""The number of entries that one stream can follow. Few programs call more services."""
PUSHED_S: Final = 3.0
"""How long after a response its change may reach the agent's counters, which takes one report."""

Resources = dict[tuple[Kind, str], bytes]
"""Serialized ``Any`` messages by type and name, least recently received first."""
_decode = msgspec.msgpack.Decoder(Resources).decode


class XdsCache:
    """The xDS entries in an agent's cache."""

    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups
        self._followed = Counter[Key]()
        """The number of open streams that have received the resources of each entry."""

    async def record(
        self, response: bytes, namespace: str, request: Request, followed: set[Key]
    ) -> None:
        """Store a state-of-the-world response, and add the keys to a stream's ``followed``."""
        message = parse(SOTW_RESPONSE, response)
        owner = self._lookups.owner_of(request.token)
        kind = message.type_url
        version = message.version_info
        bodies: Iterable[bytes] = message.resources
        account = self._session.accounts.of(request)
        is_default = not request.token

        async for body in cooperatively(bodies):
            resource = _unpack(body)
            name = resource.cluster_name if kind == EDS else resource.name
            key = _key_of(owner, namespace, name)
            resources = self._resources_of(key)
            if not resources and kind != LDS:
                # Only a listener starts an entry. A gRPC client requests the listener first, so
                # this skips the resources of other kinds of clients.
                continue

            # Move the resource to the end, because ``_store`` keeps the most recent ones.
            resources.pop((kind, name), None)
            resources[kind, name] = body
            self._store(key, resources, version, account, is_default=is_default)

            if self._lookups.cache.use(key) is None:
                continue
            if not is_default:
                self._lookups.cache.tokens[owner] = request.token
            if key not in followed and len(followed) < FOLLOWED_MAX:
                followed.add(key)
                self._followed[key] += 1

    def unfollow(self, followed: set[Key]) -> None:
        """Record that a stream has ended."""
        for key in followed:
            add_count(self._followed, key, -1)

    async def find(
        self, token: str, namespace: str, kind: Kind, names: Iterable[str]
    ) -> tuple[Response, str]:
        """Return a response with the cached resources of these names, and its version."""
        owner = self._lookups.owner_of(token)
        resources = list[Resource]()
        version = ""

        self._lookups.honor_revocation()
        async for name in cooperatively(names):
            entry = self._lookups.cache.use(_key_of(owner, namespace, name))
            if entry is None:
                continue
            if body := _decode(entry.body).get((kind, name)):
                resources.append(Resource(name, "", body))
                version = f"{entry.cluster}.{entry.revision}"
        return Response(kind, "cached", resources), version

    def honor_refusal(self, token: str, status: Status) -> None:
        """Drop the entries of a token if the node's status shows that it was revoked."""
        session = self._session
        stored = self._lookups.cache
        owner = self._lookups.owner_of(token)
        if status.has_expired_token:
            stored.tokens.pop(owner, None)
        elif status.code == "UNAUTHENTICATED" and session.has_current_node:
            # A restored backup can predate the token, so keep the entries of another registry.
            entries = stored.owned_by(owner)
            if any(entry.cluster == session.cluster for entry in entries):
                stored.revoke(entries)

    async def refresh(self, entry: Entry) -> None:
        """Replace the resources of an entry with the current ones."""
        session = self._session
        stored = self._lookups.cache
        stamp = stamp_of(session.changes, entry.counters)
        is_default = entry.uses_default_token
        token = "" if is_default else stored.tokens.get(entry.owner)

        if entry.key in self._followed and time.monotonic() - entry.fetched_s < PUSHED_S:
            # An open stream has just delivered the change, so only mark the entry as current. A
            # refresh would cost every agent a handshake for each change.
            entry.stamp = stamp
            return
        if token is None or session.tunnels is None:
            return

        async with session.tunnels.xds_stream(BACKGROUND) as stream:
            tunnel = Tunnel(stream)
            method = f"{SERVICE}/DeltaAggregatedResources"
            status = await tunnel.open(Opening(method, sent_token(session, token)))
            namespace, _ = _parts_of(entry.subject)
            node = _node_of(session.name, namespace)
            # ``status`` is None unless the node has refused the stream.
            result = status or await _fetch(tunnel, _decode(entry.body), node)

        if isinstance(result, Status):
            self.honor_refusal(token, result)
            if result.code == "UNAUTHENTICATED":
                entry.stamp = stamp  # Mark the entry as current, as another attempt would fail too.
        elif stored.get(entry.key) is entry:
            key = self._lookups.owner_of(token), entry.subject
            resources, version = result
            self._store(key, resources, version, entry.account, is_default=is_default, stamp=stamp)
            if key != entry.key:
                stored.drop(entry.key)  # The default token was added or removed.

    def _resources_of(self, key: Key) -> Resources:
        entry = self._lookups.cache.get(key)
        return {} if entry is None else _decode(entry.body)

    def _store(
        self,
        key: Key,
        resources: Resources,
        version: str,
        account: str,
        *,
        is_default: bool,
        stamp: bytes = b"",
    ) -> None:
        if not resources:
            self._lookups.cache.drop(key)
            return

        owner, subject = key
        _, service = _parts_of(subject)
        cluster, _, revision = version.rpartition(".")
        newest = dict(list(resources.items())[-RESOURCES_MAX:])
        has_endpoints = any(
            kind == EDS and _unpack(body).endpoints for (kind, _), body in resources.items()
        )

        entry = Entry(
            owner=owner,
            account=account,
            subject=subject,
            body=msgspec.msgpack.encode(newest),
            cluster=cluster,
            revision=int(revision),
            request=XDS_SUBJECT,
            uses_default_token=is_default,
            is_disposable=not has_endpoints,
            counters=(counter_of(service),),
            stamp=stamp,
        )
        self._lookups.store(entry, is_empty=lambda stored: stored.is_disposable)


def sent_token(session: AgentSession, own: str) -> str:
    """Return the token that a node receives for a stream with the token ``own``."""
    if own == NO_TOKEN:
        return ""
    return own or session.default_token()


def _key_of(owner: bytes, namespace: str, name: str) -> Key:
    return owner, XDS_SUBJECT + f"{namespace} {service_of(name)}".encode()


def _parts_of(subject: bytes) -> tuple[str, str]:
    """Return the namespace and the service in the subject of an entry."""
    namespace, _, service = subject.removeprefix(XDS_SUBJECT).decode().partition(" ")
    return namespace, service


def _node_of(machine: str, namespace: str) -> Message:
    """Return the ``Node`` message of a refresh."""
    return {"id": machine, "cluster": NAMESPACE_PREFIX + namespace if namespace else ""}


def _unpack(body: bytes) -> Any:
    packed = parse(ANY, body)
    return parse(packed.type_url, packed.value)


async def _fetch(
    tunnel: Tunnel, cached: Resources, node: Message
) -> tuple[Resources, str] | Status:
    """Request resources again, and return those that still exist with the node's version."""
    names = defaultdict[Kind, list[str]](list)
    for kind, name in cached:
        names[kind].append(name)

    for kind, subscribed in names.items():
        request = {"node": node, "type_url": kind, "resource_names_subscribe": subscribed}
        await tunnel.write(frames.MESSAGE, encode(DELTA_REQUEST, request))

    resources = dict(cached)
    pending = set(cached)
    version = ""
    while True:
        if not pending:
            # Close the stream properly. If it were just cut off, a running drain would count this
            # client as unconfirmed.
            await tunnel.write(frames.HALF_CLOSE)
        frame, size = await tunnel.read_header()
        if frame == frames.STATUS:
            status = await tunnel.read_status(size)
            return status if pending else (resources, version)

        response = parse(DELTA_RESPONSE, await tunnel.read_body(size))
        kind = response.type_url
        version = response.system_version_info
        for resource in response.resources:
            resources[kind, resource.name] = resource.resource
            pending.discard((kind, resource.name))
        for removed in response.removed_resources:
            resources.pop((kind, removed), None)
            pending.discard((kind, removed))

        ack = {"type_url": kind, "response_nonce": response.nonce}
        await tunnel.write(frames.MESSAGE, encode(DELTA_REQUEST, ack))
