"""The table of identities and their credentials."""

from typing import Final

from waypost._protocol.commands import (
    IDENTITY_CHANGED,
    ActFor,
    AddCredential,
    Command,
    Expire,
    ExpireCredentials,
    PutIdentity,
    ReapCheck,
    Refused,
    ReportCheck,
    RevokeIdentity,
    SetAccess,
    Suspect,
    Sweep,
)
from waypost._protocol.identities import OPERATOR, Identity
from waypost.errors import Denied
from waypost.model import Revision

_OF_NODES: Final = frozenset((Suspect, Expire, Sweep, ReapCheck, ReportCheck, ExpireCredentials))
"""Commands that nodes give of their own accord, and so for nobody."""
_OF_ADMINS: Final = frozenset((PutIdentity, AddCredential, RevokeIdentity, SetAccess))


class IdentityTable:
    """All identities, by their names and by their proofs."""

    __slots__ = ("by_name", "by_token_hash", "has_admin", "is_enforced", "next_end_ms", "revision")

    def __init__(self) -> None:
        self.by_name: dict[str, Identity] = {}
        self.by_token_hash: dict[bytes, str] = {}
        self.is_enforced = False
        self.revision: Revision = 0
        """Of the latest change; 0 if there never was an identity."""
        self.has_admin = False
        """Whether an admin has a token that does not end."""
        self.next_end_ms = 0
        """Cluster time at which the next proof ends; 0 if none does."""

    def put(self, identity: Identity) -> None:
        """Add an identity, or replace the one of its name."""
        self.drop(identity.name)
        self.by_name[identity.name] = identity
        for credential in identity.credentials:
            self.by_token_hash[credential.sha256] = identity.name

    def drop(self, name: str) -> None:
        before = self.by_name.pop(name, None)
        for credential in () if before is None else before.credentials:
            del self.by_token_hash[credential.sha256]

    def recount(self) -> None:
        """Find out again what follows from the identities."""
        self.has_admin = any(map(is_lasting_admin, self.by_name.values()))
        ends = (
            credential.until_ms for each in self.by_name.values() for credential in each.credentials
        )
        self.next_end_ms = min(filter(None, ends), default=0)

    def change_of(self, acts_for: ActFor) -> Refused | None:
        """Refuse a write if the identity that it is for has changed since; None if it has not."""
        name = acts_for.name
        if name == OPERATOR:  # the node that wrote this knows its own operator
            return None
        identity = self.by_name.get(name)
        if identity is not None and identity.generation == acts_for.generation:
            return None
        return Refused(
            IDENTITY_CHANGED, f"{name!r} was revoked or changed while this was under way"
        )

    def refusal(self, part: list[Command], *, is_mixed: bool) -> Refused | None:
        """Say why a write that is for nobody may not take effect; None if it may."""
        kinds = set(map(type, part))
        if self.is_enforced:
            is_allowed = kinds <= _OF_NODES
        else:
            is_allowed = not ((self.has_admin or is_mixed) and kinds & _OF_ADMINS)
        if is_allowed:
            return None
        return Refused(Denied.code, "the registry is secured, and this says not for whom it is")


def is_lasting_admin(identity: Identity) -> bool:
    return identity.grants.admin and any(
        not credential.until_ms for credential in identity.credentials
    )
