"""Sync instances to and from the keys under an etcd prefix.

Each key holds one instance, in the layout of gRPC, go-zero or Dynamo (see ``etcd_layouts``).
Clients of these frameworks send requests to every listed address, so only healthy instances are
written.

An instance that a sync has written is a *copy*, and its ``source`` names the registry from which it
was copied. Any other instance is an *original*, which the sync must never overwrite or delete.
"""

from typing import Final

from waypost._compat.sync.backend import NOT_A_COPY, SingleWrites
from waypost._compat.sync.backends.etcd_layouts import LAYOUTS
from waypost._compat.sync.entries import BackendEntry
from waypost._compat.sync.location import Location
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient, load_grpc
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, Rejected

KEYS_PER_PAGE: Final = 2_000
"""The number of keys per range request in the initial read. Paging keeps the responses small."""


class EtcdBackend(SingleWrites):
    """Watches the keys under a prefix, and writes one key for each copy.

    The base class keeps the sync's view of the registry. ``show_all`` replaces all entries in that
    view, and ``show(old, new)`` replaces some of them.
    """

    def __init__(self, location: Location) -> None:
        super().__init__(location)
        # Fail early if the gRPC library is missing or the token file is malformed.
        load_grpc()
        location.login()

        layout = location.layout(*LAYOUTS)
        self._decode, self._encode = LAYOUTS[layout]
        default_prefix = "v1/instances" if layout == "dynamo" else ""
        prefix = location.path[1:] or default_prefix
        self._prefix = f"{prefix}/" if prefix else ""
        self._client: EtcdClient

    async def follow(self) -> None:
        urls = self.location.urls
        user, password = self.location.login()
        first = self.attempts % len(urls)  # Each failed attempt moves on to the next server.
        options = self.location.options
        self._client = EtcdClient(
            EtcdSettings(
                endpoints=urls[first:] + urls[:first],
                user=user,
                password=password,
                renewed_password=lambda: self.location.login()[1],
                ca=options.get("ca", ""),
                cert=options.get("cert", ""),
                key=options.get("key", ""),
            )
        )

        try:
            await self._watch()
        finally:
            self._client.close()

    async def _watch(self) -> None:
        """Read all keys page by page, and then apply every later change."""
        prefix = self._prefix.encode()
        # The prefix ends with "/", and "0" is the next ASCII character, so this range covers
        # exactly the keys with the prefix. Without a prefix, the special range ("\0", "\0") covers
        # all keys.
        if prefix:
            start = prefix
            end = prefix[:-1] + b"0"
        else:
            start = b"\0"
            end = b"\0"

        known: dict[bytes, list[BackendEntry]] = {}
        page_start = start
        revision = 0
        while True:
            request = rpc.range_request(page_start, end, limit=KEYS_PER_PAGE, revision=revision)
            page = await self._client.range(request)
            # Revision 0 requests the latest state. Read all pages at the first page's revision.
            revision = revision or page.header.revision
            known |= {pair.key: self._read(pair) for pair in page.kvs}
            if not page.more:
                break
            page_start = page.kvs[-1].key + b"\0"  # The smallest key that follows this page.

        self.show_all(entry for entries in known.values() for entry in entries)

        async for response in self._client.watch(rpc.watch_request(start, end, revision + 1)):
            for event in response.events:
                key = event.kv.key
                old = known.pop(key, [])
                if event.is_delete:
                    self.unreadable.pop(key.decode(errors="replace"), None)
                else:
                    known[key] = self._read(event.kv)
                self.show(old, known.get(key, []))

    def _read(self, pair: rpc.KeyValue) -> list[BackendEntry]:
        entries: list[BackendEntry] = []
        # ``reading`` suppresses a parse error, and records it under the key in ``self.unreadable``.
        with self.reading(pair.key.decode(errors="replace")):
            entries.append(self._entry_of(pair.key.decode().removeprefix(self._prefix), pair.value))
        return entries

    def _entry_of(self, key: str, value: bytes) -> BackendEntry:
        service, _, last_segment = key.rpartition("/")
        return BackendEntry(key, self._decode(service, last_segment, value), spelling=service)

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that the watch would report after a write, or None to omit the copy."""
        return self._entry_of(*self._encode(copy)) if copy.is_pickable else None

    async def put(self, copy: BackendEntry) -> None:
        key, value = self._encode(copy)
        await self._change(key, copy.source, value)

    async def delete(self, entry: BackendEntry) -> None:
        await self._change(entry.key, entry.source, None)

    async def _change(self, relative_key: str, source: str, value: bytes | None) -> None:
        """Put or delete a key, provided that it is absent or holds a copy from ``source``.

        A ``value`` of None deletes the key. The watch may not have reported an original yet, so
        each write is a compare-and-swap. The first attempt assumes that the key is absent. A failed
        attempt returns the present value, and the next attempt expects that value's revision.
        """
        key = (self._prefix + relative_key).encode()
        present = rpc.ABSENT
        operation = rpc.delete(key) if value is None else rpc.put(key, value)

        try:
            while True:
                is_unchanged = rpc.modified_at(key, present.mod_revision)
                response = await self._client.txn([is_unchanged], [operation], [rpc.get(key)])
                if response.succeeded:
                    return
                present = response.ranges[0].one
                if not present.mod_revision:
                    continue  # The key has been deleted meanwhile.
                sources = [entry.source for entry in self._read(present)]
                if sources != [source]:
                    raise Rejected(NOT_A_COPY)
        except Invalid as error:
            raise Rejected(error.message) from None
