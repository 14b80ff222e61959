"""Read, write and watch the keys of one client."""

import asyncio

import msgspec

from waypost._base.os.client_thread import client_loop_of
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Refused
from waypost._base.protocol.native.key_list import ListedKey
from waypost._base.protocol.native.keys import Key, KeyRead, KeyWrite, decode_keys, validate_value
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.keys.names import require_keys, validate_name
from waypost._client.keys.prefix_watch import PrefixWatches
from waypost._client.keys.settings import LiveSettings
from waypost._client.keys.watch import KeyQueue
from waypost._client.link.connection import error_of
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender
from waypost.errors import Invalid, KeyChanged, Unavailable
from waypost.model import Revision
from waypost.model._limits import NUMBER_MAX


class KeyStore:
    """The keys in a client's default namespace. Its coroutines run on the client loop."""

    def __init__(self, core: ConsumerCore, requests: RequestSender, writes: WriteSender) -> None:
        self._core = core
        self._requests = requests
        self._writes = writes
        self.watches = PrefixWatches(core)
        self._settings: dict[str, LiveSettings] = {}  # By prefix.
        core.on_sweep.add(self._forget_closed)

    async def read(self, name: str, *, is_prefix: bool) -> tuple[Key, ...]:
        validate_name(name, is_prefix=is_prefix)
        request = KeyRead(await self._full_name(name), is_prefix)
        return decode_keys(await self._requests.send(wire.READ_KEYS, lambda: request))

    async def listed(self, prefix: str) -> list[ListedKey]:
        """Describe the readable keys and locks under a prefix, without their values."""
        validate_name(prefix, is_prefix=True)
        request = wire.Inspect("key_list", prefix=await self._full_name(prefix))
        body = wire.decode_bytes(await self._requests.send(wire.INSPECT, lambda: request))
        return msgspec.json.decode(body, type=list[ListedKey])

    async def write(self, name: str, value: bytes | None, revision: Revision | None) -> None:
        """Set a key, or delete it if ``value`` is None."""
        validate_name(name)
        condition = _condition(revision)
        write = KeyWrite(await self._full_name(name), value, condition)
        written = await self._writes.write(write, self._core.timeout_s)

        outcome = written.outcome
        if isinstance(outcome, Refused):
            raise error_of(wire.Fault(outcome.code, outcome.message))
        if not outcome:
            raise _not_written(name, revision)

        for prefix, settings in list(self._settings.items()):
            if name.startswith(prefix):
                await settings.wait_for_write(name, value, written.revision)

    def watch(self, prefix: str) -> KeyQueue:
        """Start collecting the changes under a prefix. Any thread may call this."""
        validate_name(prefix, is_prefix=True)

        def begin() -> KeyQueue:
            self._requests.check_open()
            queue = KeyQueue(self.watches, prefix)
            queue.begin()
            return queue

        return client_loop_of(self._core).call(begin)

    def settings(self, prefix: str) -> LiveSettings:
        """Return the shared settings of a prefix. Any thread may call this."""
        validate_name(prefix, is_prefix=True)
        self._requests.check_open()

        def find() -> LiveSettings | None:
            settings = self._settings.get(prefix)
            if settings is None or settings.is_closed:
                return None
            settings.idle_s = 0.0
            return settings

        def begin() -> LiveSettings:
            settings = self._settings[prefix] = LiveSettings(self.watches, prefix)
            settings.begin()
            return settings

        # Look again on the client loop, because another thread may be faster.
        return find() or client_loop_of(self._core).call(lambda: find() or begin())

    def _forget_closed(self) -> None:
        self._settings = {
            prefix: settings
            for prefix, settings in self._settings.items()
            if not settings.is_closed
        }

    async def close(self) -> None:
        self.watches.close()
        for settings in self._settings.values():
            await settings.flush()

    async def _full_name(self, name: str) -> str:
        """Wait for a connection, which decides the namespace, and return a key's full name."""
        self._requests.check_open()
        channel = self._core.channel
        connection = channel.connection
        if connection is None:
            try:
                async with asyncio.timeout(self._core.timeout_s):
                    connection = await channel.connected()
            except TimeoutError:
                raise channel.unavailable() from None

        require_keys(connection)
        return full_key(name, self._core.namespace.name)


def encode_value(value: object) -> bytes:
    """Return the bytes of a program's value, or raise ``Invalid`` without showing the value."""
    if isinstance(value, str):
        encoded = value.encode(errors="replace")
        if not value.isascii() and encoded.decode() != value:
            raise Invalid("The value is not valid Unicode. Pass it as bytes.", field="value")
    elif isinstance(value, bytes):
        encoded = bytes(value)
    else:
        raise Invalid(
            f"The value must be a string or bytes, not {type(value).__name__}. Convert it, for "
            "example with str() or json.dumps().",
            field="value",
        )
    validate_value(encoded)
    return encoded


def _condition(revision: object) -> int:
    if revision is None:
        return -1
    if type(revision) is not int or not 0 <= revision <= NUMBER_MAX:
        raise Invalid(
            "The revision is invalid. Pass the revision of a key, or 0 for a key that must not "
            "exist.",
            field="revision",
        )
    return revision


def _not_written(name: str, revision: Revision | None) -> KeyChanged | Unavailable:
    if revision is None:  # The write was repeated, and the response with the refusal was lost.
        return Unavailable(f"The registry did not write the key {name!r}. Try again.")
    problem = f"no longer has revision {revision}" if revision else "already exists"
    return KeyChanged(f"The key {name!r} {problem}. Read it again, and pass its new revision.")
