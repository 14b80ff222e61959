"""Remember the versions and the author of the services that declare their rollouts."""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, Self

import msgspec
from msgspec.structs import replace

VERSIONS_MAX: Final = 1_024
"""The number of versions that a service remembers, which lasts a year at three releases a day."""
_HASH_BYTES: Final = 8
"""The size of a version's hash. A collision is negligible, and would only hold a version back."""


class Releases(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The past of one service. It exists while the service declares rollouts or has a rule."""

    declarer: str = ""
    """The identity that last changed the declaration."""
    known: bytes = b""
    """The hashes of the versions that a rule has listed, ending with the most recent one."""
    retired_ms: int = 0
    """The cluster time at which a version last lost its share, or its rollout ended."""
    is_adopted: bool = False
    """Whether the registry has set the shares, without a rollout, to the versions that ran."""
    rolled_back: str = ""
    """The version of the latest rollback, unless an operator has changed the rule since."""
    rolled_back_ms: int = 0
    """The cluster time of that rollback."""

    def is_new(self, version: str) -> bool:
        """Return True if a version can be rolled out, and no rule has listed it."""
        return bool(version) and _hash(version) not in self.known

    def knowing(self, versions: Iterable[str]) -> Self:
        """Return a copy in which some versions are the most recent ones."""
        known = self.known
        for digest in map(_hash, versions):
            known = known.replace(digest, b"") + digest
        return replace(self, known=known[-VERSIONS_MAX * _HASH_BYTES :])


def _hash(version: str) -> bytes:
    return blake2b(version.encode(), digest_size=_HASH_BYTES).digest()
