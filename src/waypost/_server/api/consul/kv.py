"""Handlers for ``/v1/kv``. The key is the rest of the path, including any slashes.

Source: Consul's documentation of the KV store, and ``agent/kvs_endpoint`` in Consul 1.16.
"""

import re
from typing import Final
from urllib.parse import urlencode

import msgspec

from waypost._limits import VALUE_BYTES_MAX
from waypost._protocol.commands import DropKey, PutKey
from waypost._server.api.consul.blocking_queries import KeyTopic, PrefixTopic
from waypost._server.api.consul.call import Call
from waypost._server.api.consul.errors import ConsulError
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.api.http_server.app import BufferedResponse
from waypost._server.catalog.tables.keys import Pair
from waypost.errors import UnknownLockSession
from waypost.model import Revision

_NUMBER: Final = re.compile(r"[0-9]{1,20}")
_UINT64_MAX: Final = 2**64 - 1
"""The largest value that Consul accepts for ``flags`` and ``cas``."""


class PairView(msgspec.Struct, rename="pascal", omit_defaults=True, frozen=True):
    """A key-value pair in Consul's JSON format."""

    lock_index: int
    key: str
    flags: int
    value: bytes | None
    create_index: int
    modify_index: int
    session: str = ""


def pair_view(pair: Pair) -> PairView:
    return PairView(
        pair.lock_index,
        pair.key,
        pair.flags,
        pair.value or None,
        pair.created,
        pair.revision,
        pair.holder,
    )


async def get(call: Call) -> BufferedResponse:
    """Read one key, all pairs under a prefix (``recurse``), or only their names (``keys``)."""
    query, prefix = call.query, call.rest
    call.registry.note_read(prefix)
    if "keys" in query:
        index = await call.read(PrefixTopic(call.reads, prefix))
        names = _names(call, prefix, query.one("separator") or query.one("seperator"))
        return call.reply(names, index) if names or not prefix else _missing(call, index)
    if "recurse" in query:
        index = await call.read(PrefixTopic(call.reads, prefix))
        pairs = [pair_view(pair) for pair in call.reads.catalog.keys.under(prefix)]
        return call.reply(pairs, index) if pairs else _missing(call, index)
    key = _key_of(call)
    index = await call.read(KeyTopic(call.reads, key))
    pair = call.reads.catalog.keys.find(key)
    if pair is None:
        return _missing(call, index)
    if "raw" in query:
        safe = [(b"x-content-type-options", b"nosniff"), (b"content-security-policy", b"sandbox")]
        return BufferedResponse.of(pair.value, 200, b"text/plain", [*call.headers(index), *safe])
    return call.reply([pair_view(pair)], index)


async def put(call: Call) -> BufferedResponse:
    """Set a key, optionally with compare-and-swap or while acquiring or releasing its lock."""
    query = call.query
    key = _key_of(call)
    call.check_datacenter()
    _check_conflict(query, "cas", "acquire", "release")
    flags, cas = _number(query, "flags", 0), _number(query, "cas", -1)
    for name in ("acquire", "release"):
        if name in query and not query.one(name):
            raise ConsulError(500, "missing session")
    value = await call.content()
    if len(value) > VALUE_BYTES_MAX:
        raise ConsulError(
            413,
            f"Request body({len(value)} bytes) too large, max size: {VALUE_BYTES_MAX} bytes",
        )
    holder = query.one("acquire")
    command = PutKey(key, value, flags, cas, holder, query.one("release"))
    try:
        revision, done = await call.registry.keys.put(command)
    except UnknownLockSession:
        raise ConsulError(500, f'invalid session "{holder}"') from None
    await call.written(revision)
    return call.plain(done)


async def delete(call: Call) -> BufferedResponse:
    """Delete a key, optionally with compare-and-swap, or a whole prefix (``recurse``)."""
    query = call.query
    call.check_datacenter()
    _check_conflict(query, "recurse", "cas")
    is_prefix = "recurse" in query
    key = call.rest if is_prefix else _key_of(call)
    command = DropKey(key, is_prefix, _number(query, "cas", -1))
    revision, done = await call.registry.keys.drop(command)
    await call.written(revision)
    return call.plain(done)


def _key_of(call: Call) -> str:
    if not call.rest:
        raise ConsulError(400, "Missing key name")
    return call.rest


def _missing(call: Call, index: Revision) -> BufferedResponse:
    return BufferedResponse.of(b"", 404, b"", call.headers(index))


def _names(call: Call, prefix: str, separator: str) -> list[str]:
    """List the keys under a prefix, truncating each key at the first separator after the prefix."""
    pairs = call.reads.catalog.keys.under(prefix)
    if not separator:
        return [pair.key for pair in pairs]
    names: dict[str, None] = {}
    for pair in pairs:
        end = pair.key.find(separator, len(prefix))
        names[pair.key if end < 0 else pair.key[: end + len(separator)]] = None
    return list(names)


def _check_conflict(query: ConsulQuery, *names: str) -> None:
    given = [name for name in names if name in query]
    if len(given) > 1:
        shown = urlencode({name: query.one(name) for name in sorted(given)})
        raise ConsulError(400, f"Conflicting flags: {shown}\n")


def _number(query: ConsulQuery, name: str, default: int) -> int:
    if name not in query:
        return default
    text = query.one(name)
    if not _NUMBER.fullmatch(text) or int(text) > _UINT64_MAX:
        raise ConsulError(400, f'strconv.ParseUint: parsing "{text[:80]}": invalid syntax')
    return int(text)
