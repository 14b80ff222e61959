"""Create, open and delete the log of an epoch in etcd.

The log exists once the keys ``init`` and ``head`` do. If several nodes start concurrently, a
create-only transaction ensures that exactly one of them creates it. Every node, including the
creator, reads the log back and validates it before appending.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass

import msgspec

from waypost._consensus.core.epoch import Epoch
from waypost._server.engine.etcd.layout import (
    CHUNK_BYTES,
    EMPTY_LOG_VERSION,
    FORMAT,
    Init,
    Keys,
    current_key,
    end_of,
    keys_of,
    new_ulid,
)
from waypost._server.engine.etcd.log_reader import (
    NO_LOCAL_COPY,
    LogContents,
    chunk_key,
    read,
    read_chunks,
)
from waypost._server.engine.etcd.preflight import require_suitable_etcd
from waypost._server.engine.etcd.registry_setup import (
    ATTEMPTS,
    encode_current,
    read_current,
    require_log_not_lost,
    require_own_prefix,
)
from waypost._server.engine.etcd.restores import loss_error, require_not_restored, restore_error
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost.errors import CorruptData, TimedOut, Unavailable, unsupported_format


class Upload(msgspec.Struct, frozen=True):
    """The metadata of a registry state that has been uploaded to etcd in chunks."""

    ulid: str
    chunks: int
    digest: str
    bytes: int


@dataclass
class LogOpener:
    """Opens the log of an epoch for one node, and creates the log if it does not exist."""

    client: EtcdClient
    root: str  # The etcd prefix of the registry.
    cluster: str
    epoch: Epoch
    node_name: str
    dump_state: Callable[[], Iterable[bytes]]  # Returns this node's encoded registry state.
    _: KW_ONLY

    # The version of the head key that corresponds to this node's last entry.
    # - `NO_LOCAL_COPY`: The node lacks the initial state, so another node must create the log.
    # - `EMPTY_LOG_VERSION`: The node has exactly the initial state, and may create the log.
    # - A higher version: The node has entries of this log, so the log must exist.
    local_version: int = EMPTY_LOG_VERSION

    chain: int = 0  # The header checksum of the entry that precedes the log.

    # True if the node has its own copy of the data, and False for a diskless node.
    is_member: bool = False

    fingerprint: str = ""  # The fingerprint of the members' secret.

    def __post_init__(self) -> None:
        self._keys = keys_of(self.root, self.cluster, self.epoch)

        # The digest of the state that this node has uploaded, if it tried to create the log.
        self._uploaded_digest: str | None = None

    async def open(self) -> LogContents:
        """Return the part of the log that this node is missing.

        Raises:
            CorruptData: The log in etcd belongs to another epoch, starts from a different state or
                was restored from a backup.
            Invalid: The prefix belongs to another registry, or etcd failed the preflight check.
            Unavailable: Another node must create the log first.
        """
        client = self.client
        for _ in range(ATTEMPTS):
            await require_not_restored(client, self._keys, version=self.local_version)
            contents = await read(client, self._keys, None, local_version=self.local_version)
            if contents is not None:
                await self._validate(contents.init)
                return contents
            await self._try_to_create()  # The next iteration reads the result.
        raise TimedOut(f"Timed out creating the log in etcd at {client.endpoint}. Try again.")

    async def _validate(self, init: Init) -> None:
        """Raise an error unless this node may follow the existing log that ``init`` describes."""
        # A diskless node sets ``registry_id`` when it is told to accept an etcd that was restored
        # from a backup. A member's own copy may contain entries that the restore has lost.
        was_restored = bool(init.registry_id)
        if self.is_member and was_restored:
            evidence = "a node without a data directory has accepted the loss"
            raise restore_error(self.client, evidence)
        _require_same_epoch(self._keys, init, self.epoch)

        has_initial_state = self.is_member and self.local_version == EMPTY_LOG_VERSION
        is_own_upload = init.digest == self._uploaded_digest
        if has_initial_state and not is_own_upload:
            await _require_same_state(self._keys, init, self.dump_state())

    async def _try_to_create(self) -> None:
        """Upload this node's state and create the log, unless another node is faster."""
        client = self.client
        _require_initial_state(self._keys, self.local_version)
        current_kv = await read_current(client, self.root)
        require_own_prefix(self.root, self.cluster, current_kv)
        if not self.is_member:
            # A diskless node must not replace a lost log with its empty state. It also checks
            # etcd's settings here, which members have done before they switched to etcd.
            await require_log_not_lost(client, self.root, self._keys, current_kv)
            await require_suitable_etcd(client, self.root)

        uploaded = await upload(client, self._keys.chunk, self.dump_state())
        self._uploaded_digest = uploaded.digest
        init = Init(
            format=FORMAT,
            previous_index=self.epoch.first - 1,
            seal_ballot=self.epoch.seal_ballot,
            digest=uploaded.digest,
            ulid=uploaded.ulid,
            chunks=uploaded.chunks,
            cluster_id=f"{client.cluster_id:x}",
            uploader=self.node_name,
            chain=self.chain,
            fingerprint=self.fingerprint if self.is_member else "",
        )
        await self._write_first_keys(init, current_kv)

    async def _write_first_keys(self, init: Init, current_kv: rpc.KeyValue) -> None:
        """Create ``init`` and ``head``, and make this epoch the registry's current one, atomically.

        Nothing is written if the log exists, or if the key ``current`` changed after it was read.
        """
        keys = self._keys
        current = current_key(self.root)
        try:
            response = await self.client.txn(
                [
                    rpc.created_at(keys.init, 0),  # Revision 0 means that the key does not exist.
                    rpc.created_at(keys.head, 0),
                    rpc.modified_at(current, current_kv.mod_revision),
                ],
                [
                    rpc.put(keys.init, msgspec.json.encode(init)),
                    rpc.put(keys.head, b"init"),
                    rpc.put(current, encode_current(self.cluster, self.epoch)),
                ],
            )
        except TimedOut:
            return  # The next read shows whether the write succeeded.

        if not response.succeeded:  # Another node was faster.
            await delete_upload(self.client, keys.chunk, init.ulid)


def _require_initial_state(keys: Keys, local_version: int) -> None:
    """Raise an error unless this node is at the start of the missing log, so it can create it."""
    if local_version > EMPTY_LOG_VERSION:
        raise loss_error(keys)  # This node has entries of the log, so etcd has lost data.
    if local_version == NO_LOCAL_COPY:
        raise Unavailable(
            f"The log under {keys.prefix} has not been created yet. This node will retry."
        )


def _require_same_epoch(keys: Keys, init: Init, epoch: Epoch) -> None:
    if init.format != FORMAT:
        raise unsupported_format(f"The etcd log under {keys.prefix}", init.format, FORMAT)
    if init.previous_index != epoch.first - 1 or init.seal_ballot != epoch.seal_ballot:
        raise CorruptData(
            f"The etcd log under {keys.prefix} continues from entry {init.previous_index}, but "
            f"this registry continues from entry {epoch.first - 1}. They are different logs, so do "
            "not start this node."
        )


async def _require_same_state(keys: Keys, init: Init, state: Iterable[bytes]) -> None:
    digest = hashlib.sha256()
    for chunk in state:
        digest.update(chunk)
        await asyncio.sleep(0)
    if digest.hexdigest() != init.digest:
        raise CorruptData(
            f"The initial state under {keys.prefix} in etcd, uploaded by node {init.uploader!r}, "
            "has diverged from this node's state. Stop both nodes and compare their data."
        )


async def clear(client: EtcdClient, keys: Keys) -> None:
    """Delete the etcd data of an epoch that has ended and is no longer needed.

    Two keys are kept. The ``init`` key prevents the epoch from being created again, and the
    ``seal`` key lets nodes that were offline find the next epoch.
    """
    seal = await client.get(keys.seal)
    assert seal.exists, "Only a sealed epoch may be deleted."
    # Delete the three key ranges around the two keys.
    prefix = f"{keys.prefix}/".encode()
    await client.delete(prefix, keys.init)
    await client.delete(keys.init + b"\0", keys.seal)
    await client.delete(keys.seal + b"\0", end_of(prefix))


async def upload(client: EtcdClient, prefix: bytes, state: Iterable[bytes]) -> Upload:
    """Upload an encoded registry state under a new ULID, and verify it by reading it back."""
    ulid = new_ulid().decode()
    digest = hashlib.sha256()
    count = 0
    size = 0
    for chunk in in_chunks(state):
        await _put_with_retries(client, chunk_key(prefix, ulid, count), chunk)
        digest.update(chunk)
        count += 1
        size += len(chunk)

    await read_chunks(client, prefix, ulid, count, digest.hexdigest())
    return Upload(ulid, count, digest.hexdigest(), size)


async def delete_upload(client: EtcdClient, prefix: bytes, ulid: str) -> None:
    chunks = prefix + ulid.encode() + b"/"
    await client.delete(chunks, end_of(chunks))


async def _put_with_retries(client: EtcdClient, key: bytes, value: bytes) -> None:
    request = [rpc.put(key, value)]
    for attempt in range(ATTEMPTS):
        try:
            await client.txn([], request)  # Retrying is safe, because the write is idempotent.
            return
        except TimedOut:
            if attempt == ATTEMPTS - 1:
                raise


def in_chunks(chunks: Iterable[bytes]) -> Iterable[bytes]:
    """Regroup byte strings of any size into chunks of ``CHUNK_BYTES``."""
    rest = bytearray()
    for chunk in chunks:
        rest += chunk
        while len(rest) >= CHUNK_BYTES:
            yield bytes(rest[:CHUNK_BYTES])
            del rest[:CHUNK_BYTES]
    if rest:
        yield bytes(rest)
