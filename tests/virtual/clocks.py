"""Make the ``time`` module follow the virtual process that is running.

Modules bind the clocks when they are imported, as in ``from time import monotonic``. The clocks are
therefore replaced once, before Waypost is imported, and stay real outside a virtual process.
"""

import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tests.virtual.world import Process, VirtualWorld

_BOOTED_NS: Final = 1_790_000_000 * 10**9
"""The Unix time at which the monotonic clock was 0. A fixed date keeps runs repeatable."""
real_s: Final = time.monotonic


class _Running(threading.local):
    process: Process | None = None


running: Final = _Running()
"""The virtual process whose code this thread is running, if any."""


def install() -> None:
    """Replace the clocks for the rest of this interpreter's life."""
    early = [name for name in ("waypost._client", "waypost._server") if name in sys.modules]
    assert not early, f"{early[0]} has bound the real clocks. Import tests.virtual before it."
    for name in ("monotonic", "perf_counter", "clock_gettime"):
        _replace(name, lambda world: world.now_ns / 1e9)
        _replace(f"{name}_ns", lambda world: int(world.now_ns))
    _replace("time", lambda world: (_BOOTED_NS + world.calendar_ns) / 1e9)
    _replace("time_ns", lambda world: _BOOTED_NS + world.calendar_ns)
    for name in ("thread_time", "process_time"):
        _replace(name, lambda _: 0.0)


def _replace(name: str, convert: Callable[[VirtualWorld], float]) -> None:
    real = getattr(time, name)

    def clock(*clock_id: int) -> float:
        process = running.process
        return real(*clock_id) if process is None else convert(process.world)

    # Like the built-in function, the clock must not become a method if a class stores it.
    setattr(time, name, staticmethod(clock))
