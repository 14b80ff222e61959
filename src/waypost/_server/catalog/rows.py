"""Encode records as *rows*, the MessagePack bytes in which the catalog stores them.

A decoded record needs eight allocations, while a row needs one and less than half the memory. The
history and snapshots store rows unchanged, and the C extension builds a row directly from the bytes
of a command. Records are decoded on every read.

Invariant: a row is exactly the output of ``pack`` for its record, so rows are identical on every
node.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

import msgspec

from waypost.model import Instance, Record, ServiceName

Row = bytes
pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(Record).decode


def has_address_of(row: Row, instance: Instance) -> bool:
    """Return True if an encoded record has the same service, id, host and port as ``instance``.

    The comparison works on the raw bytes, so the record is not decoded.
    """
    # Skip the MessagePack array headers before comparing. The row starts with two one-byte headers
    # (for the record and its instance), and ``fields`` starts with one.
    fields = pack((instance.service, instance.id, instance.host, instance.port))
    return row.startswith(fields[1:], 2)


class Records:
    """The records of a set of services at one revision, decoded lazily."""

    def __init__(self, by_service: dict[ServiceName, list[Row]]) -> None:
        self._by_service = by_service

    def __len__(self) -> int:
        return sum(map(len, self._by_service.values()))

    def __iter__(self) -> Iterator[Record]:
        return map(unpack, self.rows())

    def rows(self) -> Iterator[Row]:
        return chain.from_iterable(self._by_service.values())

    def only(self, is_wanted: Callable[[ServiceName], bool]) -> "Records":
        return Records({name: rows for name, rows in self._by_service.items() if is_wanted(name)})
