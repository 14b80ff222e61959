"""Import the code that most nodes never need, without blocking the event loop."""

import asyncio
import sys
from importlib import import_module

from waypost._installation import RestartNeededError
from waypost.errors import Unavailable

_has_ended = dict[str, bool]()
"""Whether each import has ended. ``sys.modules`` also lists a module while it is being imported."""


async def import_in_thread(module: str) -> None:
    """Import a module, so that a later ``import`` statement is instant.

    Raises:
        Unavailable: Another build was installed after the node had started.
    """
    is_imported = _has_ended.setdefault(module, module in sys.modules)
    if is_imported:
        return

    try:
        await asyncio.to_thread(import_module, module)
    except RestartNeededError:
        raise Unavailable(
            "Waypost was upgraded after this node had started. Restart the node."
        ) from None
    _has_ended[module] = True
