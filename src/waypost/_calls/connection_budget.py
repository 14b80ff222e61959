"""Divides a process's limit on pooled connections between its HTTP and gRPC clients."""

import os
import sys
from typing import Final

_GUARANTEED_FRACTION: Final = 0.25
"""Each client may keep this fraction of ``limit / clients``, even if the others use up the limit.

With a limit of 512 connections and 8 clients, for example, each may keep 16. An idle client never
closes connections, so the guarantee can push the process over its limit. It is therefore small.
"""


def connections_max() -> int:
    """Return the limit for all clients of the process, which is half of its open-file limit."""
    files = -1 if sys.platform == "win32" else os.sysconf("SC_OPEN_MAX")
    return files // 2 if files > 0 else sys.maxsize


class ConnectionBudget:
    """The number of connections that each client has. Threads share it without a lock."""

    def __init__(self) -> None:
        self._connections_by_client: dict[int, int] = {}

    def record(self, client_id: int, connections: int) -> None:
        self._connections_by_client[client_id] = connections

    def remove(self, client_id: int) -> None:
        self._connections_by_client.pop(client_id, None)

    def allowance(self, own_connections: int) -> float:
        """Return how many connections a client may keep. It must first ``record`` its own."""
        limit = connections_max()
        counts = self._connections_by_client.copy().values()  # Other threads may change the dict.
        used_by_others = sum(counts) - own_connections
        guaranteed = _GUARANTEED_FRACTION * limit / len(counts)
        return max(limit - used_by_others, guaranteed)
