"""Limits how long a view keeps its instances after the registry has lost its data.

After a restart without data or a restore from a backup, the registry lacks instances that are still
running. The view *holds* those instances (``View.held``), which means that it keeps them while
their providers register them again.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._client.consumer.view import View
from waypost._protocol.routing.unconfirmed import HOLD_MAX_S

HOLD_S: Final = 5.0
"""How long a view retains its instances after the registry has lost its data.

The period is longer than the maximum reconnection backoff, so providers have time to register their
instances again.
"""


class HoldTimer:
    """Calls ``on_expired`` when a view has held its instances for long enough.

    That is normally after ``HOLD_S``. While a restored registry still waits for providers to
    reconnect, the hold is extended in steps of ``HOLD_S``, up to ``HOLD_MAX_S``.
    """

    def __init__(self, view: View, on_expired: Callable[[], None]) -> None:
        self._view = view
        self._on_expired = on_expired
        self._timer: asyncio.TimerHandle | None = None

    def start_if_holding(self) -> None:
        """Start the timer if the view holds instances, unless the timer is already running."""
        if self._view.held and self._timer is None:
            self._extend(held_s=0.0)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _extend(self, held_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(HOLD_S, self._check, held_s + HOLD_S)

    def _check(self, held_s: float) -> None:
        if self._view.held and held_s < HOLD_MAX_S and self._view.awaits_providers:
            self._extend(held_s)
        else:
            self._timer = None
            self._on_expired()
