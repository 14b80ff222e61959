"""Poll the registry until an instance or a version is ready."""

import asyncio
from collections.abc import AsyncGenerator
from itertools import count
from typing import Final

from waypost._base.net.backoff import Backoff
from waypost._base.protocol.routing.readiness import REASONS, ReadyRequest, ReadyStatus
from waypost._client.core import ClientCore
from waypost._client.rollouts import POLL_S
from waypost.errors import WaypostError

# The first interval is short, because a first check often passes soon.
_POLL: Final = Backoff(base_ms=50, cap_ms=round(POLL_S * 1000))


async def follow_readiness(
    core: ClientCore, request: ReadyRequest
) -> AsyncGenerator[tuple[ReadyStatus, WaypostError | None]]:
    """Yield each response until "ready". A failure yields "unreachable" and its error."""
    for polls in count(1):
        try:
            status = await core.readiness(request)
        except WaypostError as error:
            yield ReadyStatus("unreachable", REASONS["unreachable"]), error
        else:
            yield status, None
            if status.state == "ready":
                return
        await asyncio.sleep(_POLL.wait_ms(polls, jitter=1) / 1000)
