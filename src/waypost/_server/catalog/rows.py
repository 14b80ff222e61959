"""Rows: records as the catalog keeps them, which is as their bytes in MessagePack.

A record as objects is eight blocks of memory, and a row is one of less than half their size.  The
history and snapshots take a row as it is, and the compiled part builds one from the bytes of a
command without making any objects.  Whoever reads a record decodes it.

Invariant: a row is exactly what ``pack`` gives for its record, so rows are the same on every node.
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
    """Whether a row is of this instance, with the same host and port.  It is not decoded."""
    # The fields follow the heads of two arrays in a row, and that of one array here.
    fields = pack((instance.service, instance.id, instance.host, instance.port))
    return row.startswith(fields[1:], 2)


class Records:
    """The records of some services as they were at one revision, decoded as they are read."""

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
