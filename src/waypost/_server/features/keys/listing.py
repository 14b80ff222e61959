"""List the keys and the locks that a native client may read."""

from waypost._base.protocol.access.key_names import short_key, validate_key_name
from waypost._base.protocol.native.key_list import ListedKey
from waypost._base.protocol.native.keys import READ_BYTES_MAX, READ_KEYS_MAX, too_large
from waypost._server.catalog.tables.keys import Pair
from waypost._server.features.keys.operations import KeyOperations
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively


async def list_keys(prefix: str, keys: KeyOperations, reads: ReadView) -> list[ListedKey]:
    """Describe the readable keys under a full prefix, in the order of their names."""
    validate_key_name(prefix, is_prefix=True)
    await keys.admit_listing(prefix)

    listed = list[ListedKey]()
    size = 0
    async for chunk in cooperatively(reads.catalog.keys.chunks_under(prefix)):
        for pair in chunk:
            listed.append(_described(pair, keys))
            size += len(pair.key.encode())
        if len(listed) > READ_KEYS_MAX or size > READ_BYTES_MAX:
            raise too_large(prefix, "list", READ_KEYS_MAX, READ_BYTES_MAX)
    return listed


def _described(pair: Pair, keys: KeyOperations) -> ListedKey:
    return ListedKey(
        name=short_key(pair.key),
        bytes=None if pair.is_only_lock else len(pair.value),
        revision=0 if pair.is_only_lock else pair.revision,
        is_locked=bool(pair.holder),
        holder=keys.holder_of(pair),
    )
