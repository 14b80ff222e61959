"""Drains an instance before its server stops, so that no call fails.

A drain has three steps:

1. The registry tells the consumers to send no new calls to the instance.
2. The server *lingers*: it keeps serving for a moment, for the calls that are already on their way.
3. The drain waits until the requests in flight have finished, or until its time is up.
"""

import asyncio
from time import monotonic
from typing import Final

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration, drain_to_stop
from waypost._client.registry import Registry
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.registrar import Registrar
from waypost._lifecycle.server import Events, Server
from waypost._os.safe_logging import SafeLogger
from waypost.errors import WaypostError

log = SafeLogger("waypost.integrations")

RESPONSE_TIMEOUT_S: Final = 1.5
"""How long a stop waits for the registry to respond, so that an outage barely delays it."""
_STOP_LOOK_S: Final = 0.05
"""How often a stop counts the requests in flight. A longer interval would prolong a restart."""
_PROGRESS_S: Final = 5.0
"""The interval between progress messages, which keeps a whole stop to a few lines."""


async def drain(server: Server, events: Events, registrar: Registrar, stop_began_s: float) -> None:
    """Perform the three steps. ``stop_began_s`` is the monotonic time at which the stop began."""
    settings = server.settings
    registration = registrar.registration
    if registration is not None:
        assert registrar.core is not None
        is_last = await _stop_new_calls(
            server, events, registrar.core, registration, settings.confirm_s
        )
        # By default, the last instance does not linger. That is safe only if its requests can
        # be seen, because otherwise nothing but the linger lets them finish.
        is_last = is_last and await server.requests() is not None
        await asyncio.sleep(settings.linger_s(is_last=is_last))

    if server.listening is not None:
        await _wait_for_requests(server, stop_began_s, settings.requests_s, settings.stream_s)


async def _stop_new_calls(
    server: Server, events: Events, core: ClientCore, registration: Registration, confirm_s: float
) -> bool:
    """Drain the instance in the registry. Return True if it is known to be its service's last."""
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):  # Give up early during an outage.
            await Registry(core).status()
        drained = await drain_to_stop(registration, confirm_s)
    except (TimeoutError, WaypostError) as error:
        why = str(error) or "The registry is not responding."
        log.warning("Could not drain %s. %s", server.settings.name, why)
        return False

    events.drained(registration.instance, drained)
    return drained.is_last


async def _wait_for_requests(
    server: Server, stop_began_s: float, drain_s: float, stream_s: float
) -> None:
    """Wait until no request is ``unfinished``, or until the stop has lasted for ``drain_s``."""
    next_progress_s = monotonic() + RESPONSE_TIMEOUT_S
    was_idle = False
    while True:
        requests = await server.requests()
        if requests is None:
            log.warning(
                "Cannot see the program's requests in flight on this system. Use --linger to give "
                "them time to finish."
            )
            return

        elapsed_s = monotonic() - stop_began_s
        is_idle = unfinished(requests, elapsed_s, stream_s) == 0

        # The server must be idle twice in a row, because it may be between two queued requests.
        if elapsed_s >= drain_s or (was_idle and is_idle):
            if requests:
                log.warning(
                    "Stopping the server with requests in flight, so responses may be cut. To "
                    "wait longer, set --drain or drain=."
                )
            return

        if not is_idle and monotonic() >= next_progress_s:
            next_progress_s = monotonic() + _PROGRESS_S
            log.announce(
                f"Waiting up to {drain_s - elapsed_s:.0f} s for the requests in flight. Send "
                "the signal again to stop now."
            )

        was_idle = is_idle
        await asyncio.sleep(_STOP_LOOK_S)


def unfinished(requests: list[InFlight], elapsed_s: float, stream_s: float) -> int:
    """Count the requests for which a stop that began ``elapsed_s`` ago still waits.

    The stop gives up on two kinds of request:

    - A response that has been streaming for ``stream_s`` during the stop, as it may never end.
    - A request that arrived ``stream_s`` or more after the stop began. Some callers ignore the
      drain, and their requests would otherwise keep the server from ever becoming idle.
    """
    count = 0
    for request in requests:
        arrived_after_s = elapsed_s - request.age_s
        streamed_s = min(request.stream_s or 0, elapsed_s)
        if arrived_after_s < stream_s and streamed_s < stream_s:
            count += 1
    return count
