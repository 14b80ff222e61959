"""Save the outcomes of writes that are more than one number, so that a retry gets them again.

``deduplication`` stores a single numeric outcome directly with the client's recent writes. Refusals
and the outcomes of multi-command writes go into this *bulk* table, which limits both the number of
outcomes and their size. A full table evicts old writes.
"""

from collections import Counter
from typing import Final

from waypost._server.catalog.client_fairness import _keys_to_evict, identity_of_client
from waypost._server.indexes import add_count

BULK_MAX: Final = 1 << 20
"""The maximum total number of saved outcomes, about a million. It bounds the memory use."""
_OVERHEAD_OUTCOMES: Final = 8
"""What each saved write counts toward ``BULK_MAX``, in addition to its own outcomes."""

BULK_BYTES_MAX: Final = 32 << 20
"""The maximum total size of the saved outcomes, 32 MiB.

``BULK_MAX`` successful outcomes need less than this, so only refusals can reach the limit.
"""
_OVERHEAD_BYTES: Final = 128
"""What each saved write counts toward ``BULK_BYTES_MAX``, in addition to its own size."""

WriteId = tuple[str, int]
"""The client id and the sequence number of a write."""
PackedOutcomes = tuple[int, bytes]
"""A pair of a write's outcome count and its MessagePack-encoded outcomes.

The outcomes are stored encoded, because decoded outcomes need eight times as much memory.
"""


class BulkTable:
    """The saved refusals, and the saved outcomes of multi-command writes."""

    __slots__ = ("_bytes", "_bytes_by_identity", "_count", "_count_max", "writes")

    def __init__(self, count_max: int) -> None:
        self.writes: dict[WriteId, PackedOutcomes] = {}
        """The outcomes of each write, in log order."""
        self._count_max = count_max
        self._count = 0
        """The number of outcomes, with overhead. ``_count_max`` limits it."""
        self._bytes = 0
        """The size of the outcomes, with overhead. ``BULK_BYTES_MAX`` limits it."""
        self._bytes_by_identity = Counter[str]()

    def put(self, client: str, seq: int, count: int, packed: bytes) -> None:
        # The key can already exist if the client has lost its window and then sent the same
        # sequence number again. In that case, discard the old outcomes.
        if (client, seq) in self.writes:
            self.drop((client, seq))

        size = len(packed) + _OVERHEAD_BYTES
        self.writes[client, seq] = count, packed
        self._count += count + _OVERHEAD_OUTCOMES
        self._bytes += size
        self._bytes_by_identity[identity_of_client(client)] += size

    def drop(self, write: WriteId) -> None:
        client, _ = write
        count, packed = self.writes.pop(write)
        size = len(packed) + _OVERHEAD_BYTES
        self._count -= count + _OVERHEAD_OUTCOMES
        self._bytes -= size
        add_count(self._bytes_by_identity, identity_of_client(client), -size)

    def trim(self) -> None:
        """Evict old writes until the table is within its limits."""
        while self._count > self._count_max or self._bytes > BULK_BYTES_MAX:
            for oldest in _keys_to_evict(self.writes, self._bytes_by_identity, _identity_of_write):
                self.drop(oldest)


def _identity_of_write(write: WriteId) -> str:
    client, _ = write
    return identity_of_client(client)
