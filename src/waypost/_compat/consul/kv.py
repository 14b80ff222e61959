"""Handlers for ``/v1/kv``. The key is the rest of the path, including any slashes.

Source: Consul's documentation of the KV store, and ``agent/kvs_endpoint`` in Consul 1.16.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final
from urllib.parse import urlencode

import msgspec

from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.native.commands import DropKey, PutKey
from waypost._compat.consul.bodies import UINT64_MAX
from waypost._compat.consul.call import Call, encode_array
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.topics import KeyTopic, PrefixTopic
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.tables.keys import Pair
from waypost._server.runtime.chunking import CHUNK_BYTES
from waypost.errors import UnknownLockSession
from waypost.model._limits import VALUE_BYTES_MAX

_NUMBER: Final = re.compile(r"[0-9]{1,20}")
_NO_CAS: Final = -1  # The `cas` of a write that does not depend on the key's revision.
_LAST_CHARACTER: Final = "\U0010ffff"
_key_of_pair: Final = attrgetter("key")


class PairView(msgspec.Struct, rename="pascal", omit_defaults=True, frozen=True):
    lock_index: int
    key: str
    flags: int
    value: bytes | None
    create_index: int
    modify_index: int
    session: str = ""


def pair_view(pair: Pair) -> PairView:
    return PairView(
        lock_index=pair.lock_index,
        key=short_key(pair.key),
        flags=pair.flags,
        value=pair.value or None,
        create_index=pair.created,
        modify_index=pair.revision,
        session=short_key(pair.holder),
    )


async def get(call: Call) -> Response:
    """Read one key, all pairs under a prefix (``recurse``), or only their names (``keys``)."""
    query = call.query
    if "keys" in query or "recurse" in query:
        prefix = call.full_key(call.rest)
        call.features.keys.note_prefix_read(prefix)
        index = await call.read(PrefixTopic(call.reads, prefix))
        build = partial(_names if "keys" in query else _pairs, call)
        # An empty result is a 404, except for the list of all key names.
        may_be_missing = bool(call.rest) or "keys" not in query
        return await call.reply_shared(index, build, may_be_missing=may_be_missing)

    key = _key_of(call)
    call.features.keys.note_read(key)
    index = await call.read(KeyTopic(call.reads, key))
    pair = call.reads.catalog.keys.find(key)
    if pair is None:
        return BufferedResponse.of(b"", 404, b"", call.headers(index))

    if "raw" in query:
        safe = [(b"x-content-type-options", b"nosniff"), (b"content-security-policy", b"sandbox")]
        return BufferedResponse.of(pair.value, 200, b"text/plain", [*call.headers(index), *safe])
    if len(pair.value) > CHUNK_BYTES:  # Encode a large value once for all queries that it wakes.
        return await call.reply_shared(index, partial(_pair, call), may_be_missing=True)
    return call.reply([pair_view(pair)], index)


async def put(call: Call) -> BufferedResponse:
    """Set a key, optionally with compare-and-swap or while acquiring or releasing its lock."""
    query = call.query
    key = _key_of(call)
    call.check_datacenter()
    _check_conflict(query, "cas", "acquire", "release")
    flags = _number(query, "flags", 0)
    cas = _number(query, "cas", _NO_CAS)
    for name in ("acquire", "release"):
        if name in query and not query.one(name):
            raise ConsulError(400, "missing session")

    value = await call.content()
    if len(value) > VALUE_BYTES_MAX:
        raise ConsulError(
            413,
            f"Request body({len(value)} bytes) too large, max size: {VALUE_BYTES_MAX} bytes",
        )

    holder = query.one("acquire")
    former = query.one("release")
    acquire = call.full_key(holder) if holder else ""
    release = call.full_key(former) if former else ""
    command = PutKey(key, value, flags, cas, acquire, release)

    try:
        revision, done = await call.features.keys.put(command)
    except UnknownLockSession:
        raise ConsulError(500, f'invalid session "{holder}"') from None
    await call.wait_until_applied(revision)
    return call.plain(done)


async def delete(call: Call) -> BufferedResponse:
    """Delete a key, optionally with compare-and-swap, or a whole prefix (``recurse``)."""
    query = call.query
    call.check_datacenter()
    _check_conflict(query, "recurse", "cas")
    is_prefix = "recurse" in query

    key = call.full_key(call.rest) if is_prefix else _key_of(call)
    command = DropKey(key, is_prefix, _number(query, "cas", _NO_CAS))
    revision, done = await call.features.keys.drop(command)
    await call.wait_until_applied(revision)
    return call.plain(done)


def _key_of(call: Call) -> str:
    call.require_rest("key name")
    return call.full_key(call.rest)


async def _pair(call: Call) -> list[bytes]:
    pair = call.reads.catalog.keys.find(_key_of(call))
    return await encode_array([] if pair is None else [pair_view(pair)])


async def _pairs(call: Call) -> list[bytes]:
    pairs = call.reads.catalog.keys.under(call.full_key(call.rest))
    return await encode_array(map(pair_view, pairs))


async def _names(call: Call) -> list[bytes]:
    # Consul also accepts the misspelled parameter.
    separator = call.query.one("separator") or call.query.one("seperator")
    prefix = call.full_key(call.rest)
    names = _truncated(call.reads.catalog.keys.chunks_under(prefix), len(prefix), separator)
    return await encode_array(short_key(name) for name, _ in groupby(names))


def _truncated(chunks: Iterable[list[Pair]], start: int, separator: str) -> Iterator[str]:
    """Yield the keys up to their first separator after ``start``. A folder may repeat."""
    for chunk in chunks:
        at = 0
        while at < len(chunk):
            name = chunk[at].key
            at += 1
            if separator and (end := name.find(separator, start)) >= 0:
                name = name[: end + len(separator)]
                at = bisect_right(chunk, name + _LAST_CHARACTER, at, key=_key_of_pair)
            yield name


def _check_conflict(query: ConsulQuery, *names: str) -> None:
    present = [name for name in names if name in query]
    if len(present) > 1:
        shown = urlencode({name: query.one(name) for name in sorted(present)})
        raise ConsulError(400, f"Conflicting flags: {shown}\n")


def _number(query: ConsulQuery, name: str, default: int) -> int:
    if name not in query:
        return default
    text = query.one(name)
    if not _NUMBER.fullmatch(text) or int(text) > UINT64_MAX:
        raise ConsulError(400, f'strconv.ParseUint: parsing "{text[:80]}": invalid syntax')
    return int(text)
