"""The rules that the agent applies to both the reads and the writes of the Consul API."""

import time
from collections.abc import Collection
from typing import Final
from urllib.parse import unquote_to_bytes

from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import Request
from waypost._compat.consul.errors import ConsulError

HOLD_S: Final = 5.0  # How long requests wait at the start of an outage. An election takes less.

# The delay before a request is sent again, which avoids flooding a node that rejects it.
RETRY_S: Final = 0.2

TRAEFIK_PATH: Final = "/api/v1/traefik"

# The routes of the REST API that an agent forwards, for clients that can have only one URL.
GATEWAY_PATHS: Final = (TRAEFIK_PATH, "/api/v1/reports")


def is_ready_for(session: AgentSession, request: Request) -> bool:
    """Return True if a request may be sent now.

    After an outage, it waits until the registrations made with its token have reached the registry,
    or until the agent is in sync.
    """
    return session.is_in_sync or session.is_in_sync_for(request)


def may_hold(session: AgentSession, api: str, failed_s: float) -> bool:
    """Return True if a request that has been failing since ``failed_s`` should keep waiting.

    During an outage, ``HOLD_S`` counts from the start of the outage instead. Requests that arrive
    later in a long outage therefore do not wait at all.
    """
    if api in session.apis.missing:
        return False  # Waiting cannot help, and a client that timed out would not learn the fix.

    waited_s = time.monotonic() - failed_s if session.is_in_sync else session.outage_s
    return (
        waited_s < HOLD_S and session.reporter.refusal is None and not session.departure.is_leaving
    )


def unreachable(why: str) -> ConsulError:
    # Consul's clients recognize these words as a temporary error.
    return ConsulError(500, f"No cluster leader: {why}")


def path_of(target: bytes) -> str:
    """Return the percent-decoded path of a request target."""
    return unquote_to_bytes(target.partition(b"?")[0]).decode(errors="replace")


def without_parameters(target: bytes, names: Collection[bytes]) -> bytes:
    path, _, query = target.partition(b"?")
    pairs: list[bytes] = []
    for pair in query.split(b"&"):
        name, _, _ = pair.partition(b"=")
        if pair and unquote_to_bytes(name) not in names:
            pairs.append(pair)
    return path + b"?" + b"&".join(pairs) if pairs else path
