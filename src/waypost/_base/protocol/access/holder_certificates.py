"""The names and the stamps that let the certificates of one machine end without the others'.

From cluster version 2, a certificate that is obtained with a holder's token has the name
``IDENTITY@HASH@machine``, and the stamp ``STAMP/ENDED``. ``ENDED`` is the cluster time at which a
deploy last ended that holder's certificates, or 0. An admission lists these names beside the
identities, so an inbound proxy takes each machine for an identity of its own.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from waypost._base.protocol.access.identities import Credential, Identity

# The end of a holder's name. No identity has two "@", so the name is never an identity's.
_SUFFIX: Final = "@machine"

_HASH_DIGITS: Final = 16


def holder_key(token: Credential) -> str:
    """Return the ``HASH`` for a holder's token. A holder's own name may not fit into a URI."""
    text = f"{token.holder} {token.is_delegated}"
    return sha256(text.encode()).hexdigest()[:_HASH_DIGITS]


def holder_name_and_stamp(identity: Identity, key: str) -> tuple[str, str]:
    """Return the contents of a new certificate for the holder with a ``holder_key``."""
    former = identity.former_holders.get(key)
    ended_ms = former.ended_ms if former else 0
    return f"{identity.name}@{key}{_SUFFIX}", f"{identity.stamp}/{ended_ms}"


def holder_stamps(identity: Identity) -> dict[str, str]:
    """Return the current stamp of each holder that may have a certificate, by its name."""
    keys = {holder_key(token) for token in identity.credentials + identity.expired if token.holder}
    keys.update(identity.former_holders)
    return dict(holder_name_and_stamp(identity, key) for key in sorted(keys))


def identity_of_name(name: str) -> str:
    """Return the identity that the name in a certificate belongs to."""
    is_of_holder = name.endswith(_SUFFIX) and name.count("@") == 2
    return name.partition("@")[0] if is_of_holder else name


def is_current(stamps: Mapping[str, str], name: str, stamp: str) -> bool:
    """Return True if a certificate's name and stamp are valid according to some current stamps."""
    listed = stamps.get(name)
    if listed == stamp:
        return True

    # A restored backup may not know a holder yet, or not the latest end of its certificates.
    listed = listed or stamps.get(identity_of_name(name))
    if listed is None:
        return False
    identity_stamp, _, ended = stamp.partition("/")
    listed_stamp, _, listed_ended = listed.partition("/")
    is_recent = ended.isdecimal() and int(ended) >= int(listed_ended or 0)
    return identity_stamp == listed_stamp and is_recent
