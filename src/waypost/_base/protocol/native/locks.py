"""The messages and the times of a native lock, which ``design/locks.md`` explains.

All times count from the moment at which the client sent the last request that a node confirmed.
"""

from typing import Annotated, Final, Literal

import msgspec

from waypost.errors import Invalid

# The default lease. With an election on top, a successor still runs within 15 s.
LOCK_TTL_S: Final = 12.0

TTL_MIN_S: Final = 5.0  # A shorter lease would not outlast a failover.

# The lease is also the lock delay, which the catalog limits to this time.
TTL_MAX_S: Final = 60.0

RENEW_S: Final = 1.0  # The interval between the requests of a holder or a waiter.

# The part of the lease after which the holder has lost its lock. By default, that is 8 s.
LOST_PART: Final = 2 / 3

# The part of the lease that a command then has to exit, until it is killed. As much again remains
# as a margin for a busy machine.
STOP_PART: Final = 1 / 6

NONCE_BYTES: Final = 10

LockAction = Literal["acquire", "renew", "release"]


class LockRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request about one attempt to hold a lock. It may be repeated on any node.

    "acquire" joins the queue unless the attempt is in it, and responds as soon as the attempt
    holds the lock, or after ``wait_ms``. "renew" never joins. Both restart the lease. "release"
    declares that the client no longer acts as the holder, and ends the attempt.
    """

    action: LockAction
    key: str  # The full name.
    # The random bytes that identify the attempt, from which the id of its lock session follows.
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    ttl_ms: int
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=int(TTL_MIN_S * 1000))] = 0
    program: str = ""  # The names by which others see the holder.
    machine: str = ""


class LockState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``LockRequest``."""

    token: int = 0  # The fencing token, or 0 if the attempt does not hold the lock.
    why: str = ""  # A sentence that says why it does not.


def validate_ttl(ttl_ms: int) -> None:
    if not TTL_MIN_S <= ttl_ms / 1000 <= TTL_MAX_S:
        raise Invalid(
            f"The lock's TTL is {ttl_ms / 1000:g} s. Use {TTL_MIN_S:g} to {TTL_MAX_S:g} s. A "
            "holder renews its lock, so the TTL does not limit how long it may work.",
            field="ttl",
        )


decode_lock_request: Final = msgspec.msgpack.Decoder(LockRequest).decode
decode_lock_state: Final = msgspec.msgpack.Decoder(LockState).decode
