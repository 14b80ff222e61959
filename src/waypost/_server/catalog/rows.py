"""Encode records as rows, the MessagePack bytes in which the catalog stores them.

A decoded record needs eight allocations, while a row needs one and less than half the memory. The
history and snapshots store rows unchanged. Records are decoded on every read.

Invariant: a row is exactly the output of ``pack`` for its record, so rows are identical on every
node.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from itertools import accumulate
from typing import Final

import msgspec

from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import Instance, InstanceId, Record, ServiceName

Row = bytes
pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(Record).decode

# The bytes that the row of every unconfirmed instance contains.
_UNCONFIRMED_MARK: Final = pack("restore")


class _InstanceHead(msgspec.Struct, array_like=True, gc=False):
    """The fields of an ``Instance`` up to its version. ``Raw`` fields are not decoded."""

    service: msgspec.Raw
    id: msgspec.Raw
    host: msgspec.Raw
    port: msgspec.Raw
    weight: msgspec.Raw
    zone: msgspec.Raw
    version: str


class _RecordHead(msgspec.Struct, array_like=True, gc=False):
    instance: _InstanceHead


_unpack_head: Final = msgspec.msgpack.Decoder(_RecordHead).decode


def by_version(rows: Iterable[Row]) -> dict[str, list[Row]]:
    """Group rows by the version of their instance, without decoding tags and metadata."""
    groups = defaultdict[str, list[Row]](list)
    for row in rows:
        groups[_unpack_head(row).instance.version].append(row)
    return groups


def confirmed(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield the rows of the instances that are not unconfirmed. Most need no decoding."""
    return (row for row in rows if _UNCONFIRMED_MARK not in row or not is_unconfirmed(unpack(row)))


def key_of(row: Row) -> bytes:
    """Return the bytes of a row that hold its service and id. All rows of an instance have them."""
    instance = _unpack_head(row).instance
    return bytes(instance.service) + bytes(instance.id)


def has_address_of(row: Row, instance: Instance) -> bool:
    """Return True if a row has the service, id, host and port of ``instance``, without decoding."""
    # Skip the MessagePack array headers before comparing. The row starts with two one-byte headers
    # (for the record and its instance), and ``fields`` starts with one.
    fields = pack((instance.service, instance.id, instance.host, instance.port))
    return row.startswith(fields[1:], 2)


class Records:
    """The records of a set of services at one revision, decoded lazily."""

    def __init__(self, names: list[ServiceName], tables: list[dict[InstanceId, Row]]) -> None:
        """Copy the rows of each service. ``tables`` has one item for each of ``names``.

        The copy blocks the event loop, so it must be fast. All rows go into one list, because
        allocating a list for each of 50,000 services takes five times as long.
        """
        self._names = names
        self._rows = [row for rows in tables for row in rows.values()]

        # The position in `_rows` at which each service starts, followed by the end.
        self._starts = [0, *accumulate(map(len, tables))]

        # The positions in `_names` of the services that `only` has not filtered out.
        self._included: Sequence[int] = range(len(self._names))

        self._count = len(self._rows)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Record]:
        return map(unpack, self.rows())

    def services(self) -> Iterator[ServiceName]:
        return map(self._names.__getitem__, self._included)

    def rows(self) -> Iterator[Row]:
        """Yield the rows, ordered by service name."""
        for _, rows in self.by_service():
            yield from rows

    def by_service(self) -> Iterator[tuple[ServiceName, list[Row]]]:
        """Yield each service's name and a new list of its rows, ordered by name."""
        for number in sorted(self._included, key=self._names.__getitem__):
            start = self._starts[number]
            end = self._starts[number + 1]
            yield self._names[number], self._rows[start:end]

    def only(self, is_wanted: Callable[[ServiceName], bool]) -> Records:
        """Return the records of the services for which ``is_wanted`` returns True."""
        subset = copy(self)
        subset._included = [number for number in self._included if is_wanted(self._names[number])]
        subset._count = sum(self._starts[n + 1] - self._starts[n] for n in subset._included)
        return subset
