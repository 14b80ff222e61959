"""Limits how many file descriptors the clients of a node may use.

Every connection needs one.  If none is left, the log cannot begin its next segment, nodes cannot
reach each other, and nobody can ask what is wrong.  So some descriptors are reserved, and clients
that come when all others are used are refused.

Nothing has to be counted.  A new file gets the lowest free number (``open`` in POSIX.1-2017), so
that number says how many descriptors are in use at least.
"""

import contextlib
import logging
import os
import sys
import time
from typing import Final

log = logging.getLogger("waypost.server")

RESERVE_SHARE: Final = 8
"""One descriptor in this many is reserved."""
UNKNOWN: Final = 512
UNLIMITED: Final = 1 << 20
"""More than anybody needs.  Programs that this process starts may be slow with a higher limit."""
WARN_EVERY_S: Final = 10.0


def files_max() -> int:
    """Return how many files this process may have open."""
    if sys.platform == "win32":
        return UNKNOWN
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return UNLIMITED if soft == resource.RLIM_INFINITY else min(soft, UNLIMITED)


def raise_files_max() -> None:
    """Raise the limit of this process to the highest that the system allows."""
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    wanted = UNLIMITED if hard == resource.RLIM_INFINITY else min(hard, UNLIMITED)
    with contextlib.suppress(ValueError, OSError):  # macOS may grant less than it says
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))


class Files:
    """Admits clients while there are enough file descriptors."""

    def __init__(self) -> None:
        self.max = files_max()
        self.refused = {"native": 0, "http": 0, "dns": 0}
        """How many connections were refused for lack of descriptors, by door."""
        self._warned_s = -WARN_EVERY_S

    def admit(self, protocol: str) -> bool:
        """Whether one more client may connect.  Refused ones are counted."""
        if self._next() < self.max - self.max // RESERVE_SHARE:
            return True
        self.refused[protocol] += 1
        now_s = time.monotonic()
        if now_s - self._warned_s >= WARN_EVERY_S:
            self._warned_s = now_s
            log.warning(
                "no files are left for more clients, and newcomers are refused (%s; %d so far): "
                "this process may open %d: raise its limit ('ulimit -n', LimitNOFILE= of systemd), "
                "or add a node",
                protocol,
                sum(self.refused.values()),
                self.max,
            )
        return False

    def _next(self) -> int:
        try:
            file = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return self.max
        os.close(file)
        return file
