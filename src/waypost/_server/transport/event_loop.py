"""Choose the event loop of a node or an agent."""

import asyncio


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop event loop, or a standard asyncio loop if uvloop is not installed."""
    try:
        import uvloop
    except ImportError:  # uvloop is not available on Windows.
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()
