"""The cluster's trust state: secret fingerprints, invites and node keys."""

from collections.abc import Mapping
from typing import Protocol

import msgspec

from waypost._protocol.commands import AdmitNode, Refused
from waypost.errors import Invalid, Rejected


class Invite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    """The name that the node must have; empty for any."""
    until_ms: int
    node_key: bytes = b""
    """The key that has spent it.  That machine may ask again, in case the answer was lost."""


class AdmittedNode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    nid: int
    is_invited: bool


class _HasKey(Protocol):
    @property
    def key(self) -> bytes: ...


class Trust(msgspec.Struct, frozen=True, array_like=True):
    """It is small and changes rarely, so each change makes a new one."""

    fingerprint: str = ""
    """Empty as long as the cluster has the secret that it was founded with, or none."""
    previous: str = ""
    """The fingerprint before a rotation that is not finished yet."""
    is_secured: bool = False
    """Whether the registry is mixed while grants are not enforced."""
    is_reopened: bool = False
    invites: dict[bytes, Invite] = {}
    admitted: dict[bytes, AdmittedNode] = {}
    dismissed: dict[bytes, int] = {}
    """The epoch in which each key was removed."""

    def key_of(self, nid: int, members: Mapping[int, _HasKey]) -> bytes:
        """The key that was agreed on for a node; empty if there is none yet."""
        if nid in members and members[nid].key:
            return members[nid].key
        return next((key for key, node in self.admitted.items() if node.nid == nid), b"")

    def validate_peer(self, nid: int, key: bytes, members: Mapping[int, _HasKey]) -> None:
        """Raise ``Invalid`` unless the owner of a key may speak as this node.

        A node that nobody knows yet may: the handshake has proved that it has the secret.
        """
        if key in self.dismissed:
            raise Invalid(f"key: it was removed in epoch {self.dismissed[key]}", field="removed")
        if self.key_of(nid, members) not in (b"", key):
            raise Invalid(
                f"key: this peer has not the key of node {nid:08x}: empty its data directory to "
                "let it join as a new node",
                field="key",
            )

    def refusal_of(self, command: AdmitNode, now_ms: int) -> Refused | None:
        """Say why an invite does not admit a node; None if it does."""
        invite = self.invites.get(command.invite)
        if invite is None or invite.until_ms <= now_ms:
            why = "it is unknown here, or its time is over"
        elif invite.node_key not in (b"", command.node_key):
            why = "another machine has used it"
        elif invite.name not in ("", command.name):
            why = f"it is for a node named {invite.name!r}"
        else:
            return None
        return Refused(Rejected.code, f"invite: {why}: 'waypost cluster invite' makes a new one")
