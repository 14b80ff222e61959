"""Poll the registry until an instance or a version is ready."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from waypost._client.core import ClientCore
from waypost._client.rollouts import POLL_S
from waypost._protocol.routing.readiness import REASONS, ReadyRequest, ReadyStatus
from waypost.errors import WaypostError

_FIRST_POLL_S: Final = 0.05
"""The first interval, which then doubles. It is short because a first check often passes soon."""


async def follow_readiness(
    core: ClientCore, request: ReadyRequest
) -> AsyncGenerator[tuple[ReadyStatus, WaypostError | None], None]:
    """Yield each response until "ready". A failure yields "unreachable" and its error."""
    delay_s = _FIRST_POLL_S
    while True:
        try:
            status = await core.readiness(request)
        except WaypostError as error:
            yield ReadyStatus("unreachable", REASONS["unreachable"]), error
        else:
            yield status, None
            if status.state == "ready":
                return
        await asyncio.sleep(delay_s)
        delay_s = min(2 * delay_s, POLL_S)
