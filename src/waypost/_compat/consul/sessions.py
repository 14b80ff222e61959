"""Handlers for ``/v1/session``. A Consul session corresponds to a Waypost lock session.

Source: Consul's documentation of sessions, and ``agent/consul/session_endpoint`` in Consul 1.16.
"""

from operator import attrgetter
from typing import Final

import msgspec

from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.durations import format_duration, parse_go_duration
from waypost._base.protocol.health_checks import ALIVE, agent_session
from waypost._base.protocol.native.commands import OpenLockSession
from waypost._compat.consul.agent import Agent
from waypost._compat.consul.bodies import Span, decode, read_ns
from waypost._compat.consul.call import Call, encode_array
from waypost._compat.consul.errors import USE_AGENT, ConsulError
from waypost._compat.consul.topics import LockSessionsTopic
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.keys.lock_sessions import LOCK_DELAY_MS_MAX
from waypost._server.catalog.tables.lock_sessions import LockSession, split_check
from waypost._server.runtime.chunking import sorted_cooperatively
from waypost.errors import Invalid, UnknownLockSession
from waypost.model import namespace_of

_LOCK_DELAY_NS: Final = 15 * 10**9  # Consul's default lock delay.

# A numeric lock delay below this value is in seconds, which many clients send. Larger values are
# nanoseconds, like a Go duration.
_SECONDS_BELOW: Final = 1_000

_TTL_NS_MIN: Final = 10 * 10**9  # Consul's minimum session TTL.
_TTL_NS_MAX: Final = 24 * 3600 * 10**9  # Consul's maximum session TTL.


class _ServiceCheck(msgspec.Struct):
    id: str = ""


class _Create(msgspec.Struct):
    name: str = ""
    node: str = ""
    lockdelay: Span = _LOCK_DELAY_NS
    behavior: str = ""
    ttl: str = ""
    checks: list[str] | None = None
    nodechecks: list[str] | None = None
    servicechecks: list[_ServiceCheck] = []


class ServiceCheckView(msgspec.Struct, rename="pascal", frozen=True):
    id: str = msgspec.field(name="ID")
    namespace: str = ""


class SessionView(msgspec.Struct, rename="pascal", frozen=True):
    id: str = msgspec.field(name="ID")
    name: str
    node: str
    lock_delay: int
    behavior: str
    ttl: str = msgspec.field(name="TTL")
    node_checks: list[str]
    service_checks: list[ServiceCheckView] | None
    create_index: int
    modify_index: int


def session_view(lock_session: LockSession) -> SessionView:
    service_checks = [ServiceCheckView(_id_in(check)) for check in lock_session.service_checks]
    return SessionView(
        id=short_key(lock_session.id),
        name=lock_session.name,
        node=lock_session.node,
        lock_delay=lock_session.lock_delay_ms * 1_000_000,
        behavior=lock_session.behavior,
        ttl=format_duration(lock_session.ttl_ms * 1_000_000) if lock_session.ttl_ms else "",
        node_checks=[_id_in(check) for check in lock_session.node_checks],
        service_checks=service_checks or None,
        create_index=lock_session.created,
        modify_index=lock_session.created,
    )


def _id_in(check: str) -> str:
    _, check_id = split_check(check)
    return check_id


async def create(call: Call) -> BufferedResponse:
    call.check_datacenter()
    content = await call.content()
    body = decode(content, _Create) if content.strip() else _Create()

    if body.behavior not in ("", "release", "delete"):
        raise ConsulError(400, f"Invalid Behavior setting '{body.behavior[:80]}'")

    node_checks = body.nodechecks if body.checks is None else body.checks
    if node_checks is None:
        node_checks = [ALIVE]
    service_checks = [check.id for check in body.servicechecks]
    if body.node and not call.state.has_node(body.node):
        raise ConsulError(500, "Missing node registration")

    opened = OpenLockSession(
        id="",
        name=body.name,
        node=body.node or Agent(call).node,
        ttl_ms=_ttl_ms(body.ttl),
        behavior="delete" if body.behavior == "delete" else "release",
        lock_delay_ms=_lock_delay_ms(body.lockdelay),
        node_checks=tuple(node_checks),
        service_checks=tuple(service_checks),
    )

    # Something must end the session if its machine dies: a TTL, a check other than the default
    # one, or the machine's agent.
    is_watched = opened.ttl_ms or service_checks or node_checks != [ALIVE]
    has_agent = agent_session(call.reads.catalog.checks.of_node(opened.node)) is not None
    if call.is_remote and not (is_watched or has_agent):
        raise ConsulError(
            400,
            "This session has no TTL and its machine has no agent, so its locks would never be "
            f"released if the machine died. {USE_AGENT}, or set a TTL.",
        )

    try:
        revision, lock_session_id = await call.features.lock_sessions.open(opened, call.namespace)
    except Invalid as error:
        raise ConsulError(400 if error.field else 500, error.message) from None
    await call.wait_until_applied(revision)
    return call.plain({"ID": short_key(lock_session_id)})


async def destroy(call: Call) -> BufferedResponse:
    """Destroy a lock session. This also succeeds if the session does not exist."""
    call.check_datacenter()
    await call.wait_until_applied(await call.features.lock_sessions.close(_id_of(call)))
    return call.plain(True)


async def renew(call: Call) -> BufferedResponse:
    call.check_datacenter()
    lock_session_id = _id_of(call)
    try:
        lock_session = await call.features.lock_sessions.renew(lock_session_id)
    except UnknownLockSession:
        raise ConsulError(404, f"Session id '{call.rest[:200]}' not found") from None
    return call.plain([session_view(lock_session)])


async def info(call: Call) -> BufferedResponse:
    """Return a list with the requested lock session, or an empty list if it does not exist."""
    lock_session_id = _id_of(call)
    index = await call.read(LockSessionsTopic(call.reads))
    lock_session = call.reads.catalog.lock_sessions.find(lock_session_id)
    return call.reply([] if lock_session is None else [session_view(lock_session)], index)


async def of_node(call: Call) -> Response:
    call.require_rest("node name")
    return await listing(call, call.rest)


async def listing(call: Call, node: str | None = None) -> Response:
    topic = LockSessionsTopic(call.reads)
    index = await call.read(topic)

    async def build() -> list[bytes]:
        lock_sessions = call.reads.catalog.lock_sessions.all()
        chosen = [
            lock_session
            for lock_session in lock_sessions
            if node in (None, lock_session.node) and namespace_of(lock_session.id) == call.namespace
        ]
        by_id = await sorted_cooperatively(chosen, attrgetter("id"))
        return await encode_array(map(session_view, by_id))

    return await call.reply_shared(index, build, topic)


def _id_of(call: Call) -> str:
    call.require_rest("session")
    return call.full_key(call.rest)


def _ttl_ms(text: str) -> int:
    """Parse a TTL, which is a Go duration. Return 0 for a session without a TTL."""
    if not text:
        return 0

    try:
        ttl_ns = parse_go_duration(text)
    except ValueError as error:
        raise ConsulError(400, f"Session TTL '{text[:80]}' invalid: {error}") from None

    if ttl_ns and not _TTL_NS_MIN <= ttl_ns <= _TTL_NS_MAX:
        limits = f"[{format_duration(_TTL_NS_MIN)}={format_duration(_TTL_NS_MAX)}]"
        # Patroni recognizes this error only by the status 500 together with the first words.
        raise ConsulError(500, f"Invalid Session TTL '{text[:80]}', must be between {limits}")
    return ttl_ns // 1_000_000


def _lock_delay_ms(given: Span) -> int:
    try:
        delay_ns = read_ns(given)
    except ValueError as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None
    if delay_ns < _SECONDS_BELOW:
        delay_ns *= 10**9
    return min(max(delay_ns // 1_000_000, 0), LOCK_DELAY_MS_MAX)
