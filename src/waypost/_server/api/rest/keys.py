"""Handlers that list and change the keys of the key-value store."""

from base64 import b64encode
from typing import Annotated, Final

import msgspec

from waypost._base.protocol.access.key_names import full_key, quoted_key, short_key
from waypost._base.protocol.native.commands import DropKey, PutKey
from waypost._base.protocol.native.key_list import LockHolder
from waypost._base.protocol.versioned import as_of
from waypost._server.api.http_server.app import Response
from waypost._server.api.rest.bodies import Done
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.console_handlers import LISTED_MAX
from waypost._server.api.rest.handlers import json_response
from waypost._server.catalog.tables.keys import Pair
from waypost._server.registry.auth.principals import require
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Rejected
from waypost.model import Revision, validate_namespace

# A key listing includes values up to this size, and thus at most about 3 MiB of them.
VALUE_BYTES_SHOWN: Final = 16_384

_ALL_NAMESPACES: Final = "*"


class KeyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A key and its new value. A null value deletes the key, but not a native lock on it."""

    key: Annotated[str, msgspec.Meta(min_length=1)]
    value: str | None
    revision: Annotated[int, msgspec.Meta(ge=0, lt=10**18)]
    """The key's expected current revision, or 0 for a new key."""


class KeyView(msgspec.Struct, frozen=True):
    """A key with its value and lock holder."""

    key: str
    namespace: str
    """The key's namespace, which is empty if it has none."""
    value: str | None
    """The key's value, or None if it is not valid UTF-8 or is too long for a listing."""
    base64: str | None
    """The value in Base64, if it is not valid UTF-8 and the request names the `key`."""
    bytes: int
    revision: Revision
    locked_by: str
    """The id of the lock session that holds the key, which is empty if the key is not locked."""
    holder: LockHolder | None
    """Who holds the lock. It is None without a lock, or if the token may not see that identity."""
    is_native_lock: bool
    """Whether the holder is Waypost's own client or command, rather than a Consul client."""
    is_only_lock: bool
    """Whether the key is a lock without a value, which programs read as a missing key."""


class KeysResponse(msgspec.Struct, frozen=True):
    """The first keys that match a prefix."""

    keys: list[KeyView]
    has_more: bool


async def list_keys(call: Call) -> Response:
    """Return one page of the key-value store, or one key with its whole value."""
    keys = call.features.keys
    limit = min(call.query.number("limit", LISTED_MAX), LISTED_MAX)
    if name := call.query.one("key"):
        key = full_key(name, _namespace(call))
        keys.note_read(key)
        pair = call.reads.catalog.keys.find(key)
        found = [] if pair is None else [_view(call, pair, is_whole=True)]
        return json_response(KeysResponse(found, has_more=False))

    after = call.query.one("after")
    if call.query.one("namespace") == _ALL_NAMESPACES:
        namespaces = keys.namespaces(after)
    else:
        namespaces = cooperatively([_namespace(call)])
        after = full_key(after, _namespace(call))

    views = list[KeyView]()
    async for namespace in namespaces:
        prefix = full_key(call.query.one("prefix"), namespace)
        keys.note_prefix_read(prefix)
        async for chunk in cooperatively(call.reads.catalog.keys.chunks_under(prefix, after)):
            for pair in chunk:
                if len(views) == limit:
                    return json_response(KeysResponse(views, has_more=True))
                views.append(_view(call, pair, is_whole=False))

    return json_response(KeysResponse(views, has_more=False))


async def change_key(call: Call, body: KeyBody) -> Response:
    """Set or delete a key, unless it has changed since the client read it."""
    keys = call.features.keys
    key = full_key(body.key, _namespace(call))
    require(DropKey(key) if body.value is None else PutKey(key, b""))

    # The client may have read the key on a node that is ahead, with other flags or another holder.
    if body.revision > call.reads.catalog.keys.revision:
        await call.reads.barrier()
    seen = call.reads.catalog.keys.find(key)
    if seen is not None and seen.revision != body.revision:
        seen = None

    if body.value is None:
        revision, is_done = await keys.drop(_deletion(call, key, body.revision, seen))
    else:
        flags = 0 if seen is None else seen.flags
        command = PutKey(key, body.value.encode(), flags, body.revision, is_value_only=True)
        command = as_of(command, call.registry.node.catalog.version)
        if command.is_value_only and seen is not None and seen.is_only_lock:
            command = msgspec.structs.replace(command, cas=0)  # Such a key counts as missing.
        revision, is_done = await keys.put(command)

    if is_done:
        return json_response(Done(revision))
    if not body.revision:
        raise Rejected(f"The key {quoted_key(key)} already exists. Read it, and then change it.")
    raise Rejected(
        f"The key {quoted_key(key)} has changed since it was read. Read it again and retry."
    )


def _deletion(call: Call, key: str, revision: Revision, seen: Pair | None) -> DropKey:
    """Return the command that deletes a key. It ends the lock only of a Consul client."""
    if seen is None or not _has_native_lock(call, seen):
        return DropKey(key, cas=revision)
    if seen.is_only_lock:
        raise Rejected(
            f"The key {quoted_key(key)} is a lock without a value, so there is nothing to delete. "
            "To free the lock, stop its holder."
        )
    return DropKey(key, cas=revision, is_value_only=True)


def _has_native_lock(call: Call, pair: Pair) -> bool:
    # The principal's view would hide the lock sessions of other identities.
    return call.registry.node.catalog.lock_sessions.is_native(pair.holder)


def _namespace(call: Call) -> str:
    """Return the namespace of the query, or else that of the token."""
    namespace = call.query.one("namespace").lower() or call.request.namespace
    namespace = namespace.removeprefix("/")  # A lone "/" selects the keys without a namespace.
    return validate_namespace(namespace) if namespace else ""


def _view(call: Call, pair: Pair, *, is_whole: bool) -> KeyView:
    text = encoded = None
    if is_whole or len(pair.value) <= VALUE_BYTES_SHOWN:
        try:
            text = pair.value.decode()
        except UnicodeDecodeError:
            encoded = b64encode(pair.value).decode() if is_whole else None

    namespace, _, name = pair.key.partition("/")
    return KeyView(
        key=name,
        namespace=namespace,
        value=text,
        base64=encoded,
        bytes=len(pair.value),
        revision=pair.revision,
        locked_by=short_key(pair.holder),
        holder=call.features.keys.holder_of(pair),
        is_native_lock=_has_native_lock(call, pair),
        is_only_lock=pair.is_only_lock,
    )
