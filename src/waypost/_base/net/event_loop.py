"""Choose the event loop of a node, an agent or a proxy."""

import asyncio
import select
import selectors
import sys
import time
from contextlib import suppress
from typing import Final

# CPython for Windows raises ValueError if `select` gets more than 512 sockets in a list.
_SOCKETS_PER_CALL: Final = 500

# The pause between two passes over more sockets than one call can wait for. It adds to the latency
# of a request, so it is the shortest sleep that Windows offers.
_POLL_S: Final = 0.001


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop event loop, or a standard asyncio loop if uvloop is not installed."""
    if sys.platform != "win32":
        with suppress(ImportError):
            import uvloop

            return uvloop.new_event_loop()
    return new_standard_loop()


def new_standard_loop() -> asyncio.AbstractEventLoop:
    """Create a standard asyncio loop, regardless of the event loop policy."""
    # The default loop of Windows lacks add_reader, which the DNS and TLS listeners use.
    return asyncio.SelectorEventLoop(UnlimitedSelector() if sys.platform == "win32" else None)


class UnlimitedSelector(selectors.SelectSelector):
    """A selector that polls the sockets in groups if there are too many for one ``select`` call."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return the sockets that are ready. An empty list may precede the timeout."""
        if len(self.get_map()) <= _SOCKETS_PER_CALL:
            return super().select(timeout)

        keys = list(self.get_map().values())
        ready: list[tuple[selectors.SelectorKey, int]] = []
        for start in range(0, len(keys), _SOCKETS_PER_CALL):
            group = keys[start : start + _SOCKETS_PER_CALL]
            readers = [key.fd for key in group if key.events & selectors.EVENT_READ]
            writers = [key.fd for key in group if key.events & selectors.EVENT_WRITE]
            # Windows reports a failed connection attempt in the third list.
            readable, writable, failed = select.select(readers, writers, writers, 0)
            ready += [(self.get_key(fd), selectors.EVENT_READ) for fd in readable]
            ready += [(self.get_key(fd), selectors.EVENT_WRITE) for fd in {*writable, *failed}]

        if not ready and timeout != 0:
            time.sleep(_POLL_S)
        return ready
