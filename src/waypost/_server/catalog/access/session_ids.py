"""Build and read the ids of sessions, which determine who may use a session.

There are three kinds of session id:

- ``by:IDENTITY:ID`` is a client's session.
- ``lease:SERVICE/ID`` keeps one instance alive.
- ``holder:ID`` belongs to a lock session.

The id of the lock session itself is a UUID that contains a hash of its owner's name.
"""

from hashlib import sha256
from typing import Final

from waypost._base.protocol.access.key_names import short_key
from waypost.model import ServiceName

_CLIENT_PREFIX: Final = "by:"
LEASE_PREFIX: Final = "lease:"
LOCK_SESSION_PREFIX: Final = "holder:"

# The number of hex digits in the hash that binds a lock session id to its owner. The id is
# formatted as a UUID, and the hash is stored in the UUID's last group, which has 12 digits.
_OWNER_HASH_DIGITS: Final = 12


def session_of(identity: str, session: str) -> str:
    """Return the id under which the catalog stores an identity's session.

    The id is prefixed with the identity name, so other identities cannot use the session even if
    they know the id that the client chose.
    """
    return f"{_CLIENT_PREFIX}{identity}:{session}"


def service_of_lease(session: str) -> ServiceName:
    """Return the service name in a "lease:SERVICE/ID" session id, or "" for any other id."""
    is_lease = session.startswith(LEASE_PREFIX)
    return session.removeprefix(LEASE_PREFIX).rpartition("/")[0] if is_lease else ""


def lock_session_id_of(identity: str, random: bytes) -> str:
    """Build a lock session id from 10 random bytes, formatted as the UUID that clients expect.

    The last group of the UUID is a hash that binds the id to the identity. Other identities
    therefore cannot use the lock session, even if they know its id.
    """
    assert len(random) == 10
    digits = random.hex()
    # A random UUID has the version digit 4, and its fourth group starts with 8, 9, a or b.
    variant = "89ab"[int(digits[16], 16) % 4]
    head = f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:]}-"
    return head + _owner_hash(identity, head)


def owns_lock_session(identity: str, lock_session_id: str) -> bool:
    """Return True if ``lock_session_id_of`` has built the id for this identity."""
    # A stored id may start with a namespace, like a key. The hash covers only the UUID.
    head = short_key(lock_session_id)[:-_OWNER_HASH_DIGITS]
    last_group = lock_session_id[-_OWNER_HASH_DIGITS:]
    return last_group == _owner_hash(identity, head)


def _owner_hash(identity: str, head: str) -> str:
    """Return the last group of a lock session id, which hashes its owner and the other groups."""
    return sha256(f"lock session of {identity}: {head}".encode()).hexdigest()[:_OWNER_HASH_DIGITS]
