"""Limit the number of file descriptors that client connections may use.

If a node runs out of descriptors, it cannot open the next log segment, connect to its peers or be
inspected by an operator. Some descriptors are therefore reserved, and new clients are rejected when
only the reserve is left.

Open descriptors are not counted. POSIX.1-2017 guarantees that ``open`` returns the lowest free
descriptor, so opening a file yields a lower bound on the number of descriptors in use.
"""

import logging
import os
import time
from typing import Final

from waypost._base.os.log_limit import LogLimit
from waypost._base.os.open_files import files_max

log = logging.getLogger("waypost.server")

# One eighth of the file descriptors is reserved for log files, peer connections and health probes.
# Clients may use the rest.
RESERVE_SHARE: Final = 8

# The minimum time between warnings, so that a flood of rejected clients does not flood the log.
WARN_EVERY_S: Final = 10.0


class Files:
    """Admits new clients as long as enough file descriptors are free."""

    def __init__(self) -> None:
        self.max = files_max()

        # The number of connections rejected for lack of descriptors, by protocol.
        self.refused = {"native": 0, "http": 0, "dns": 0}

        self._warnings = LogLimit(1, WARN_EVERY_S)

    @property
    def for_clients(self) -> int:
        """The number of descriptors that are not reserved."""
        return self.max - self.max // RESERVE_SHARE

    def admit(self, protocol: str) -> bool:
        """Return True if another client may connect. Otherwise, count and log the rejection."""
        if self._lowest_free() < self.for_clients:
            return True
        self.refused[protocol] += 1
        if self._warnings.admit(None, time.monotonic()):
            log.warning(
                "Rejecting new %s clients because file descriptors are running out (%d rejected "
                "so far). The open-file limit is %d. Raise it with 'ulimit -n' or systemd's "
                "LimitNOFILE=, or add a node.",
                protocol,
                sum(self.refused.values()),
                self.max,
            )
        return False

    def _lowest_free(self) -> int:
        try:
            file = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return self.max
        os.close(file)
        return file
