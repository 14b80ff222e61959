"""The description of keys and their locks without any value, for ``waypost key list``."""

import msgspec

from waypost.model import Revision


class LockHolder(msgspec.Struct, frozen=True):
    """The lock session that holds a key."""

    name: str
    """The name that the client gave the lock session, which may be empty."""
    identity: str
    """The identity that opened the lock session, which is empty if the client had no token."""
    machine: str
    """The machine that the client named, or else that of the agent or node that it used."""


class ListedKey(msgspec.Struct, frozen=True):
    """A key, a lock, or both of one name."""

    name: str  # The name without its namespace.
    bytes: int | None  # The size of the value, or None if the key is only a lock.
    revision: Revision  # The revision for a conditional write, which is 0 without a value.
    is_locked: bool
    holder: LockHolder | None  # It is also None if the token may not see the holder's identity.
