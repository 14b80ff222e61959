"""The messages that read, write and watch keys.

A request has the full name of a key, and a response has the name without its namespace. A key that
is only a lock counts as missing.
"""

from typing import Annotated, Final

import msgspec

from waypost._base.protocol.access.key_names import quoted_key
from waypost.errors import Invalid, Rejected, repr_without
from waypost.model import Revision
from waypost.model._limits import NUMBER_MAX, VALUE_BYTES_MAX

# The most writes in one frame. The node checks and applies them without a pause.
KEY_WRITES_MAX: Final = 256

# The limits of one read of a prefix, which is encoded in one step.
READ_KEYS_MAX: Final = 100_000
READ_BYTES_MAX: Final = 16 << 20

# The limits of a watched prefix. They are lower, because each reconnect sends all of its keys.
WATCHED_KEYS_MAX: Final = 10_000
WATCHED_BYTES_MAX: Final = 4 << 20


class Key(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key and its value. Its ``repr`` omits the value, which may be a secret.

    Attributes:
        name: The name, such as "shop/limit".
        value: The value.
        revision: The registry revision at which the key or its lock last changed.
    """

    name: str
    value: bytes
    revision: Revision

    __repr__ = repr_without("value")

    @property
    def text(self) -> str:
        """The value as text. It raises ``Invalid`` if the value is not UTF-8."""
        try:
            return self.value.decode()
        except UnicodeDecodeError:
            pass  # That error contains the value, so it must not become the context of the next.
        raise Invalid(
            f"The value of the key {self.name!r} is not UTF-8 text. Read its bytes from Key.value.",
            field="value",
        )


class KeyRead(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for one key, or for those under a prefix. The response is a list of ``Key``."""

    key: str
    is_prefix: bool = False


class KeyWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One item of a ``WRITE_KEYS`` frame. Its outcome is 1, or 0 if it has changed nothing."""

    key: str
    value: bytes | None  # None deletes the key.
    # The revision that the key must have, 0 if it must be missing, or -1 for no condition.
    revision: Annotated[int, msgspec.Meta(ge=-1, le=NUMBER_MAX)] = -1

    __repr__ = repr_without("value")


class KeyChanges(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event of a watch, which brings the client's copy of the prefix to ``revision``."""

    revision: Revision
    is_snapshot: bool  # Whether `keys` has all keys, so that any others are deleted.
    keys: list[Key]
    deleted: list[str]


def validate_value(value: bytes) -> None:
    if len(value) > VALUE_BYTES_MAX:
        raise Invalid(
            f"The value has {len(value)} bytes, but the limit is {VALUE_BYTES_MAX}. "
            "Split it across several keys.",
            field="value",
        )


def too_large(prefix: str, verb: str, keys_max: int, bytes_max: int) -> Rejected:
    return Rejected(
        f"The prefix {quoted_key(prefix)} is too large to {verb}. The limits are {keys_max:,} keys "
        f"and {bytes_max >> 20} MiB of names and values. Use a longer prefix."
    )


decode_key_read: Final = msgspec.msgpack.Decoder(KeyRead).decode
decode_keys: Final = msgspec.msgpack.Decoder(tuple[Key, ...]).decode
decode_key_writes: Final = msgspec.msgpack.Decoder(list[KeyWrite]).decode
decode_key_changes: Final = msgspec.msgpack.Decoder(KeyChanges).decode
