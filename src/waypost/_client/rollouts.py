"""Follow a rollout from a client, through outages of the registry."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

from waypost._base.os.client_thread import CLOSED
from waypost._base.protocol.routing.rollouts import RolloutStatus
from waypost._client.settings.namespace import verbatim
from waypost.errors import UnknownRollout, WaypostError
from waypost.model._names import command_argument

POLL_S: Final = 1.0  # The interval between status requests. Nodes decide at the same interval.
# How long to keep following a rollout without a response. This outlasts a cluster's restart.
OUTAGE_S_MAX: Final = 300.0


async def follow(
    first: RolloutStatus,
    get_status: Callable[[str], Awaitable[RolloutStatus]],
    warn: Callable[[str], None],
) -> AsyncGenerator[RolloutStatus]:
    """Yield a rollout's status every second, until it ends or only an operator can end it."""
    current = first
    heard_s = time.monotonic()
    has_warned = False
    yield current

    while current.is_active and not current.needs_operator:
        await asyncio.sleep(POLL_S)
        try:
            current = await get_status(verbatim(first.service))
        except WaypostError as error:
            is_client_closed = error.message == CLOSED
            is_outage = error.retryable and not is_client_closed
            if not is_outage or time.monotonic() - heard_s > OUTAGE_S_MAX:
                raise
            if not has_warned:
                warn(f"Cannot get the rollout's status, and will keep trying. {error}")
            has_warned = True
            continue

        heard_s = time.monotonic()
        has_warned = False
        if current.started_ms != first.started_ms:
            raise UnknownRollout(
                f"Another rollout has replaced that of version {first.version}. Run 'waypost "
                f"history {command_argument(first.service)}' to see how it ended."
            )
        yield current
