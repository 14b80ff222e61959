"""Find services, instances and keys by a part of their names, addresses or tags.

A search reads the whole catalog in time slices. An index would be faster, but every registration
would pay for it in time and memory.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.native.commands import ReadKey
from waypost._base.protocol.native.search import (
    FoundInstance,
    FoundKey,
    FoundService,
    SearchResults,
)
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.features.diagnostics.service_list import ServiceList
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.registry.auth.principals import PRINCIPAL, effective_identity
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices
from waypost.errors import Invalid

MATCHES_MAX: Final = 1_000  # The maximum number of matches of each kind in a response.
_TEXT_CHARS_MAX: Final = 1_024

# The number of rows that one step searches. It is small enough that a step stays short even if
# every row has the largest possible size.
_ROWS_PER_STEP: Final = 128


class _Searched(msgspec.Struct, array_like=True, gc=False):
    """The fields of an ``Instance`` up to its tags. Decoding the rest would double the time."""

    service: msgspec.Raw
    id: str
    host: str
    port: int
    weight: float | None
    zone: msgspec.Raw
    version: msgspec.Raw
    tags: tuple[str, ...]


class _SearchedRecord(msgspec.Struct, array_like=True, gc=False):
    instance: _Searched


_decode_rows: Final = msgspec.msgpack.Decoder(list[_SearchedRecord]).decode

# The first byte of a MessagePack array whose length follows in two bytes.
_ARRAY_16: Final = b"\xdc"


class _Matches[T]:
    """The matches of one kind, in the order in which they were found."""

    def __init__(self) -> None:
        self.exact: list[T] = []
        self.partial: list[T] = []

    def __len__(self) -> int:
        return len(self.exact) + len(self.partial)

    def add(self, item: T, *, is_exact: bool) -> None:
        (self.exact if is_exact else self.partial).append(item)

    def page(self, offset: int, limit: int) -> list[T]:
        """Put exact matches first, so that 10.0.0.1 is not lost among 10.0.0.100 and the like."""
        return (self.exact + self.partial)[offset : offset + limit]


async def search(
    node: Node, listing: ServiceList, text: str, namespace: str, *, limit: int, offset: int = 0
) -> SearchResults:
    """Return what contains a text, ignoring case, among the things that the principal may read.

    Args:
        node: The node whose catalog is searched.
        listing: The source of the visible services.
        text: The text to find. Surrounding spaces are ignored, and an empty text matches all.
        namespace: The only namespace to search, "/" for the names without one, or "" for all.
        limit: The number of matches of each kind to return, up to ``MATCHES_MAX``.
        offset: The number of matches of each kind to skip.

    Raises:
        Invalid: The text is too long or has several lines.
    """
    node.admit("list")
    text = text.strip().lower()
    if len(text) > _TEXT_CHARS_MAX or "\n" in text:
        raise Invalid(
            f"A search text is one line of at most {_TEXT_CHARS_MAX} characters. Shorten it.",
            field="text",
        )

    # The filtered view would record that the client needs a grant for all that was searched.
    catalog = node.catalog
    names = [
        name
        async for name in cooperatively(listing.known_names())
        if is_in_namespace(namespace, name)
    ]
    services = await in_slices(_find_services(names, text))
    rows = await in_slices(_find_instances(map(catalog.rows, names), text))
    keys = await in_slices(_find_keys(catalog, namespace, text))

    limit = min(limit, MATCHES_MAX)
    return SearchResults(
        services=[
            FoundService(name, len(catalog.service(name) or ()))
            for name in services.page(offset, limit)
        ],
        instances=[_found_instance(row) async for row in cooperatively(rows.page(offset, limit))],
        keys=[FoundKey(short_key(key), key.partition("/")[0]) for key in keys.page(offset, limit)],
        service_count=len(services),
        instance_count=len(rows),
        key_count=len(keys),
    )


def _find_services(names: list[str], text: str) -> Steps[_Matches[str]]:
    matches = _Matches[str]()
    for name in names:
        if text in name:
            matches.add(name, is_exact=text in (name, name.partition("/")[2]))
        yield
    return matches


def _find_instances(services: Iterable[list[Row]], text: str) -> Steps[_Matches[Row]]:
    matches = _Matches[Row]()
    may_match = _quick_test(text)
    whole_line = f"\n{text}\n"
    for rows in services:
        for start in range(0, len(rows), _ROWS_PER_STEP):
            batch = rows[start : start + _ROWS_PER_STEP]
            encoded = b"".join(batch)
            # A common text is already in the first row, which saves the test of the others.
            if may_match(batch[0]) or may_match(encoded):
                records = _decode_rows(_ARRAY_16 + len(batch).to_bytes(2) + encoded)
                # This loop runs for up to every instance, so it calls no Python function.
                for row, record in zip(batch, records, strict=True):
                    each = record.instance
                    host = each.host
                    address = f"[{host}]:{each.port}" if ":" in host else f"{host}:{each.port}"
                    lines = "\n".join(("", each.id, host, address, *each.tags, "")).lower()
                    if text in lines:
                        (matches.exact if whole_line in lines else matches.partial).append(row)
            yield
    return matches


def _quick_test(text: str) -> Callable[[bytes], bool]:
    """Return a test that rules out most encoded rows, and never one that matches ``text``."""
    # A row stores the port as a number, and an IPv6 address without its brackets.
    stored = text.rpartition(":")[0] if ":" in text else text
    stored = stored.strip("[]")
    if text.isdigit() or not stored.isascii():  # ``bytes.lower`` only changes ASCII letters.
        return lambda _: True
    wanted = stored.encode()
    return lambda encoded: wanted in encoded.lower()


def _find_keys(catalog: Catalog, namespace: str, text: str) -> Steps[_Matches[str]]:
    matches = _Matches[str]()
    identity = effective_identity(PRINCIPAL.get())
    prefix = f"{namespace.removesuffix('/')}/" if namespace else ""
    for chunk in catalog.keys.chunks_under(prefix):
        for key in [pair.key for pair in chunk if text in pair.key.lower()]:
            full = key.lower()
            name = short_key(full)
            # A text can begin with the whole namespace. A mere part of it would match every key.
            names_namespace = "/" in text[1:] and full.startswith(text)
            if (text in name or names_namespace) and may(identity, ReadKey(key)):
                matches.add(key, is_exact=name == text or (names_namespace and full == text))
            yield
        yield
    return matches


def _found_instance(row: Row) -> FoundInstance:
    record = unpack(row)
    each = record.instance
    return FoundInstance(
        service=each.service,
        id=each.id,
        host=each.host,
        port=each.port,
        tags=each.tags,
        health=record.health,
        suspect=record.suspect,
        weight=each.weight,
    )
