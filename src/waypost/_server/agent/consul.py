"""Serve the Consul API by forwarding each request to a node.

While no node can serve a request in time, the agent does the following:

- A read gets the latest response for the same token, marked as stale. Reads of keys, sessions and
  events must allow stale data, because a lock holder relies on errors to learn of an outage.
  A token that is refused, but not known to be revoked, still gets its cached responses.
- A change to this machine's services and checks is added to the journal, as in Consul. So is a
  logout.
- Any other request fails.

Requests that the cache cannot serve wait for ``HOLD_S`` first, so clients do not notice a failover
or an election. Each account has a share of the requests in progress, whether they wait here or on
the node. Blocking queries have their own limit, so they leave room for a client's other requests.
"""

import asyncio
import logging
import math
import time
from collections.abc import Collection
from functools import partial
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import msgspec

from waypost._protocol.change_counters import counter_of, stamp_of
from waypost._protocol.health_checks import ORIGIN_HEADER
from waypost._protocol.identities import sha256_of
from waypost._server.agent import cache
from waypost._server.agent.clients import ClientPolicy, check_origin_of
from waypost._server.agent.journal import Entry, Journal, entry_of, validate_checks
from waypost._server.agent.lookups import STALE_AFTER_S, Lookups
from waypost._server.agent.session import AgentSession
from waypost._server.agent.tunnels import (
    BACKGROUND,
    NO_TOKEN,
    NotSent,
    Request,
    has_expired_token,
    is_outage,
)
from waypost._server.api.consul.blocking_queries import JITTER
from waypost._server.api.consul.errors import PLAIN, UNKNOWN_ACL, ConsulError, error_response
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.api.consul.routes import canonical_path
from waypost._server.api.http_server.request import ClientGone
from waypost._server.api.http_server.request import Request as HttpRequest
from waypost._server.api.http_server.requests import check_head, check_origin, read_body
from waypost._server.api.http_server.responses import BufferedResponse, encode_headers
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import SharedLimit, account_at, describe, is_address
from waypost._server.transport.allowed_addresses import network_of
from waypost.errors import Invalid, Overloaded, Rejected, Unavailable, WaypostError

log = logging.getLogger("waypost.agent")

HOLD_S: Final = 5.0
"""How long requests wait at the start of an outage. The value exceeds the time of an election."""
RETRY_S: Final = 0.2
"""The delay before a request is sent again, which avoids flooding a node that rejects it."""
POLL_S: Final = 1.0
"""The same delay for a blocking query that the cache can serve, which may wait for minutes."""
LEAVE_S: Final = 15.0
"""How long a request to leave waits, which is enough for a failover and an election."""
BLOCKING_MAX: Final = 8_192
"""The number of blocking queries in progress. Each holds a connection to the node."""
REQUESTS_MAX: Final = 2_048
"""The number of other requests in progress, which is only reached while an outage holds them."""
ACCOUNT_S: Final = 0.25
"""How long a request with a new token waits for its account, which leaves time to use the cache."""
_FILES_SHARE: Final = 4
"""The divisor of the open-file limit that caps the blocking queries. Each needs two files."""
_FORWARDED_HEADERS: Final[tuple[str, ...]] = (
    "accept",
    "cache-control",
    "x-consul-namespace",
    "x-consul-partition",
)
_MODE_PARAMETERS: Final = ("cached", "consistent", "hash", "index", "max_stale", "stale", "wait")
"""The parameters that choose when and where a read is served, but not its subject."""
_SERVICE_LOOKUPS: Final = ("/v1/catalog/service/", "/v1/health/service/")
_LOOKUPS: Final = ("/v1/catalog/", "/v1/health/")
_ALWAYS_CACHED: Final = (
    *_LOOKUPS,
    "/v1/agent/self",
    "/v1/agent/service",
    "/v1/agent/checks",
)
_CACHED_IF_STALE: Final = ("/v1/kv/", "/v1/session/", "/v1/event/")


class _Check(msgspec.Struct, rename="pascal"):
    status: str


class _Instance(msgspec.Struct, rename="pascal"):
    checks: list[_Check] = []


class ConsulProxy:
    """The handler of an agent's HTTP port."""

    def __init__(
        self,
        session: AgentSession,
        journal: Journal,
        lookups: Lookups,
        connection_tracker: ConnectionTracker,
        clients: ClientPolicy,
    ) -> None:
        self.connection_tracker = connection_tracker
        self._session = session
        self._journal = journal
        self._clients = clients
        self._lookups = lookups
        files = connection_tracker.files.max // _FILES_SHARE
        self._blocking = SharedLimit(min(BLOCKING_MAX, files))
        self._requests = SharedLimit(min(REQUESTS_MAX, files // 2))
        self._reads: set[asyncio.Task[BufferedResponse]] = set()

    def account_of(self, token: str, address: str) -> str:
        """Return the account in whose turn a request is parsed and started."""
        sender = account_at(network_of(address))
        return self._session.accounts.of(Request("GET", b"", token or NO_TOKEN, sender=sender))

    def at_once(self, request: HttpRequest) -> None:
        """Return None, because every request needs a task."""

    def close(self) -> None:
        """Cancel the reads in progress, which include the blocking queries."""
        for task in self._reads:
            task.cancel()

    abandon = close

    async def serve(self, request: HttpRequest) -> None:
        """Handle one request."""
        try:
            response = await self._respond(request)
        except WaypostError as error:
            response = error_response(error)
        request.respond(response)

    async def _respond(self, http: HttpRequest) -> BufferedResponse:
        check_head(http.head)
        # The node removes segments such as "..", so all rules must apply to the resulting path.
        raw_path = canonical_path(http.head.raw_path.decode("latin-1")).encode("latin-1")
        path, headers = _path_of(raw_path), http.headers
        if path in ("/healthz", "/readyz"):
            problem = self._session.problem if path == "/readyz" else ""
            return BufferedResponse.of(
                f"{problem or 'ok'}\n".encode(), 503 if problem else 200, PLAIN
            )
        if not path.startswith("/v1/"):
            raise ConsulError(
                404, "An agent serves only the Consul API, under /v1/. Send the request to a node."
            )
        query = ConsulQuery(http.query_string, headers)
        method = "GET" if http.method == "HEAD" else http.method
        forwarded = {name: headers[name] for name in _FORWARDED_HEADERS if name in headers}
        if method != "GET":
            check_origin(headers)
            forwarded[ORIGIN_HEADER] = check_origin_of(http)
        request = Request(
            method,
            _without(raw_path + b"?" + http.query_string, (b"token",)),
            self._clients.token_of(http, path),
            b"",
            encode_headers(forwarded),
            account_at(network_of(http.client.address)),
        )
        accounts = self._session.accounts
        if self._session.tunnels is not None:
            await accounts.confirm(request, ACCOUNT_S)
        if not is_address(account := accounts.of(request)):
            http.client.info.count_toward_account(account)
        request = msgspec.structs.replace(request, body=await read_body(http))
        limit = self._blocking if method == "GET" and _is_blocking(query) else self._requests
        ACCOUNT.set(account := await self._admit(request, limit))
        try:
            return await self._handle(http, request, query)
        finally:
            limit.add(account, -1)

    async def _admit(self, request: Request, limit: SharedLimit) -> str:
        """Count a request toward its account and return that, or raise ``Overloaded``."""
        accounts = self._session.accounts
        if self._session.tunnels is not None and not limit.room(accounts.of(request)):
            await accounts.confirm(request, HOLD_S)  # Other clients may share its address.
        if not limit.room(account := accounts.of(request)):
            raise Overloaded(
                f"This agent has too many requests of {describe(account)} in progress. Retry "
                "later, or send fewer at a time."
            )
        limit.add(account)
        return account

    async def _handle(
        self, http: HttpRequest, request: Request, query: ConsulQuery
    ) -> BufferedResponse:
        path = _path_of(request.target)
        if request.method != "GET":
            response = await self._write(path, request)
            if path == "/v1/acl/logout" and response.body.strip() == b"true":
                stored = self._lookups.cache
                stored.revoke(stored.owned_by(self._key_of(request)[0]))
            if (
                path == "/v1/agent/leave"
                and response.status_code == 200
                and request.method == "PUT"
            ):
                await self._leave()
            return response
        # A blocking query holds a connection to the node, so end it when the client leaves.
        task = asyncio.ensure_future(self._read(path, request, query))
        self._reads.add(task)
        gone = http.disconnected()
        ends: list[asyncio.Future[Any]] = [task, gone]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        self._reads.discard(task)
        gone.cancel()
        if task.cancel():
            raise ClientGone
        if task.cancelled():
            raise _unreachable("The agent is stopping. Try again.")
        return task.result()

    # Reads

    async def _read(self, path: str, request: Request, query: ConsulQuery) -> BufferedResponse:
        """Return a node's response, or a cached one if no node responds in time."""
        session, failed_s = self._session, time.monotonic()
        is_blocking = _is_blocking(query)
        ends_s = failed_s + (query.wait_s if is_blocking else 0)
        is_stale = _allows_stale(query)
        while True:
            await pause(Priority.INPUT)  # A failover wakes all reads together.
            sent_s, key = time.monotonic(), self._key_of(request)
            fetch = partial(self._fetch, path, request, is_stale=is_stale)
            response, failure = None, session.problem
            try:
                if (cached := self._find(path, key, query)) is None:
                    response, is_usable = await fetch()
                elif sent_s >= ends_s or _index_of(cached) > query.index > 0:
                    response, is_usable = await self._lookups.promptly(key, fetch)
                else:
                    wait_s = (ends_s - sent_s) * (1 + 1 / JITTER)  # The node extends the wait.
                    async with asyncio.timeout(wait_s + STALE_AFTER_S):
                        response, is_usable = await fetch()
                if is_usable:
                    return response
            except TimeoutError:
                pass
            except Unavailable as error:
                failure = error.message
                if not isinstance(error, NotSent) and time.monotonic() - sent_s > RETRY_S:
                    failed_s = time.monotonic()  # The node was serving this query until now.

            left_s, delay_s = ends_s - time.monotonic(), RETRY_S
            if (cached := self._find(path, self._key_of(request), query)) is None:
                if response is not None:
                    return response
                if not self._may_hold(failed_s):
                    raise _unreachable(failure)
            elif left_s <= 0 or _index_of(cached) > query.index > 0:
                return cached
            else:
                delay_s = min(left_s, POLL_S)
            await session.wait_for_change(delay_s)
            if is_blocking:
                request = _with_wait(request, ends_s - time.monotonic())

    async def refresh(self, entry: cache.Entry) -> None:
        """Replace a cached response with the current one."""
        stored = self._lookups.cache
        token = "" if entry.uses_default_token else stored.tokens.get(entry.owner)
        if token is None:
            return
        request = Request("GET", entry.request, token, sender=entry.account)
        key, stamp = self._key_of(request), stamp_of(self._session.changes, entry.counters)
        path = _path_of(entry.subject)
        response, is_usable = await self._fetch(path, request, BACKGROUND, is_stale=True)
        if response.status_code == 403:
            entry.stamp = stamp  # Another attempt would fail too.
        elif is_usable and key != entry.key:
            stored.drop(entry.key)  # The default token has been replaced.

    def _key_of(self, request: Request) -> cache.Key:
        token = request.token or self._session.default_token()
        path, _, query = request.target.partition(b"?")
        query = ConsulQuery(query, {}).normalized(without=_MODE_PARAMETERS)
        return sha256_of(token), path + b"?" + query if query else path

    async def _fetch(
        self, path: str, request: Request, account: str | None = None, *, is_stale: bool
    ) -> tuple[BufferedResponse, bool]:
        """Send a read, and cache the response. Return it, with False if the cache is preferable."""
        session, lookups = self._session, self._lookups
        key, changes, cluster = self._key_of(request), session.changes, session.cluster
        is_current = session.has_current_node
        response = await self._forward(path, request, account)
        status = response.status_code
        if status == 403:
            if has_expired_token(response):
                lookups.cache.tokens.pop(key[0], None)
            elif is_current:  # A node that lags may lack a new token or grant.
                self._honor_refusal(key, response, cluster)
            return response, False
        if status not in (200, 404) or not path.startswith((*_ALWAYS_CACHED, *_CACHED_IF_STALE)):
            return response, status < 500 and status != 429
        # Keys can hold secrets, so they reach the disk only if their reader can use the cache.
        is_saved = is_stale or path.startswith(_ALWAYS_CACHED)
        counters = tuple(
            counter_of(path.removeprefix(each))
            for each in (*_SERVICE_LOOKUPS, "/v1/health/checks/")
            if path.startswith(each)
        )
        entry = cache.Entry(
            owner=key[0],
            account=session.accounts.of(request),
            subject=key[1],
            body=response.body,
            status=status,
            headers=response.headers,
            cluster=cluster,
            revision=_index_of(response),
            request=key[1] if is_saved else b"",
            uses_default_token=not request.token,
            is_minor=not path.startswith(_LOOKUPS),
            is_spare=status == 404 or response.body.strip() == b"[]",
            is_saved=is_saved,
            counters=counters,
            stamp=stamp_of(changes, counters),
        )
        is_stored = lookups.store(entry, None if entry.is_minor else _has_no_instance)
        if request.token and lookups.cache.get(key) is not None:
            lookups.cache.tokens[entry.owner] = request.token
        return response, is_stored

    def _honor_refusal(self, key: cache.Key, response: BufferedResponse, cluster: str) -> None:
        """Drop the entries that a token may no longer read."""
        stored = self._lookups.cache
        entries = stored.owned_by(key[0])
        if not response.body.startswith(UNKNOWN_ACL.encode()):
            entries = [each for each in entries if each.key == key]
        if not any(each.cluster == cluster for each in entries):
            # A restored backup can predate the token or its grant, so keep the lookups.
            entries = [each for each in entries if each.is_minor]
        stored.revoke(entries)

    async def _forward(self, path: str, request: Request, account: str | None) -> BufferedResponse:
        """Send a read to the node, or raise ``NotSent`` if the node cannot serve it now."""
        session = self._session
        # A node lists this machine's services completely only after it has received the journal.
        needs_journal = path.startswith("/v1/agent/") and not self._is_ready_for(request)
        if needs_journal and (session.refusal or session.outage_s < HOLD_S):
            raise NotSent(session.problem)
        return await session.send(request, account)

    def _find(self, path: str, key: cache.Key, query: ConsulQuery) -> BufferedResponse | None:
        """Return the cached response with the headers of a stale read, if the query allows it."""
        entry = self._lookups.find(key)
        if entry is None or query.consistency == "consistent":
            return None
        headers = dict(entry.headers)
        age_s = time.monotonic() - entry.fetched_s
        age_s += int(headers.get(b"x-consul-lastcontact", 0)) / 1000
        if 0 <= query.max_stale_ms < age_s * 1000 or not (
            _allows_stale(query) or path.startswith(_ALWAYS_CACHED)
        ):
            return None
        headers |= {
            b"x-consul-knownleader": b"false",
            b"x-consul-lastcontact": b"%d" % math.ceil(age_s * 1000),
            b"x-consul-effective-consistency": b"stale",
            b"x-cache": b"HIT",
            b"age": b"%d" % age_s,
        }
        return BufferedResponse(entry.status, list(headers.items()), entry.body)

    def _is_ready_for(self, request: Request) -> bool:
        """Return True unless a request should wait for the registrations with its token."""
        return self._session.is_in_sync or self._session.is_current_for(request)

    def _may_hold(self, failed_s: float) -> bool:
        """Return True if a request that has been failing since ``failed_s`` should keep waiting."""
        session = self._session
        waited_s = time.monotonic() - failed_s if session.is_in_sync else session.outage_s
        return waited_s < HOLD_S and session.refusal is None and not session.is_leaving

    # Writes

    async def _write(self, path: str, request: Request) -> BufferedResponse:
        """Send a write to a node, or add it to the journal if no node responds in time."""
        await pause(Priority.INPUT)  # Many bodies can end together, and each takes time to decode.
        session, began_s = self._session, time.monotonic()
        entry = entry_of(path, request)
        if entry is not None:
            entry.account = session.accounts.of(request)
            if not (entry.is_removal and session.is_current_for(request)):
                self._journal.require_room(entry)
        # A change to the machine must not overtake an earlier one with the same token.
        may_send = self._is_ready_for if entry is None else session.is_current_for
        is_idempotent = entry is not None or path.startswith("/v1/session/renew/")
        failure = ""
        while True:
            if may_send(request):
                try:
                    response = await session.send(request)
                except Unavailable as error:
                    if not (is_idempotent or isinstance(error, NotSent)):
                        raise
                    failure = error.message
                else:
                    if entry is not None and response.status_code == 200:
                        await self._record(entry, is_applied=True)
                    elif entry is not None and self._has_overtaken(entry, response):
                        break
                    if not (is_idempotent and is_outage(response)):
                        return response
                    failure = response.body.decode(errors="replace")
            if not self._may_hold(began_s):
                break
            await session.wait_for_change(RETRY_S)
            await pause(Priority.INPUT)
        failure = session.problem or failure
        # A refusal that is no revocation may come from a node that lags or from an old backup.
        is_refused = session.is_revoked or isinstance(session.refusal, Invalid | Rejected)
        if entry is None or is_refused or session.is_leaving:
            raise _unreachable(failure)
        validate_checks(entry)
        self._journal.require_room(entry)
        await self._record(entry, is_applied=False)
        return BufferedResponse.of()

    def _has_overtaken(self, entry: Entry, response: BufferedResponse) -> bool:
        """Return True if a removal failed because another token's registration is still pending."""
        is_unknown = entry.is_removal and response.status_code == 404
        return is_unknown and self._journal.awaits_subject_of(entry)

    async def _leave(self) -> None:
        """Remove the machine, after a node has confirmed the client's permission."""
        self._session.leave()
        try:
            async with asyncio.timeout(LEAVE_S):
                await self._session.has_left.wait()
        except TimeoutError:
            raise _unreachable("The agent will leave as soon as the registry responds.") from None

    async def _record(self, entry: Entry, *, is_applied: bool) -> None:
        self._journal.add(entry)
        if is_applied:
            self._journal.confirm(entry)
        if entry.kind != "status":
            self._session.report_soon()
        try:
            await self._journal.save()
        except OSError as error:
            message = f"The agent cannot save its registrations ({error}). Repair its --data-dir."
            log.error("%s", message)
            if not is_applied:
                raise ConsulError(500, message) from None


def _is_blocking(query: ConsulQuery) -> bool:
    return bool(query.index or query.one("hash"))


def _allows_stale(query: ConsulQuery) -> bool:
    return "stale" in query or "max_stale" in query or query.is_cached


def _path_of(target: bytes) -> str:
    return unquote_to_bytes(target.partition(b"?")[0]).decode(errors="replace")


def _has_no_instance(entry: cache.Entry) -> bool:
    """Return True if an entry is the lookup of a service, and all its instances are critical."""
    if entry.status != 200 or not _path_of(entry.subject).startswith(_SERVICE_LOOKUPS):
        return False
    instances = msgspec.json.decode(entry.body, type=list[_Instance])
    return all(any(check.status == "critical" for check in each.checks) for each in instances)


def _without(target: bytes, names: Collection[bytes]) -> bytes:
    """Remove parameters from the query of a request target."""
    path, _, query = target.partition(b"?")
    pairs = [
        p for p in query.split(b"&") if p and unquote_to_bytes(p.partition(b"=")[0]) not in names
    ]
    return path + b"?" + b"&".join(pairs) if pairs else path


def _with_wait(request: Request, wait_s: float) -> Request:
    """Return a copy of a blocking query with another ``wait`` parameter."""
    wait = b"&wait=%dms" % max(1, round(wait_s * 1000))
    return msgspec.structs.replace(request, target=_without(request.target, (b"wait",)) + wait)


def _index_of(response: BufferedResponse) -> int:
    return int(dict(response.headers).get(b"x-consul-index", 0))


def _unreachable(why: str) -> ConsulError:
    # Consul's clients recognize these words as a temporary error.
    return ConsulError(500, f"No cluster leader: {why}")
