"""The cluster's trust state: secret fingerprints, invites and node keys.

This module stores a node's key only as the SHA-256 hash of its public key.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec

from waypost._base.protocol.native.commands import AdmitNode, Refused
from waypost.errors import Invalid, Rejected


class Invite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The permission for one machine to join the cluster before ``until_ms``."""

    name: str  # The name that the joining node must have, or "" to allow any name.
    until_ms: int

    # The key of the node that used the invite. That node, but no other, can use it again to retry.
    node_key: bytes = b""


class AdmittedNode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    nid: int  # The node id, or 0 if the node had not generated it yet.
    is_invited: bool


class _Member(Protocol):
    @property
    def key(self) -> bytes: ...

    @property
    def name(self) -> str: ...


class Trust(msgspec.Struct, frozen=True, array_like=True):
    """The struct is immutable. It is small and rarely changes, so copying it is cheap."""

    # The fingerprint of the current cluster secret. Empty if the cluster has no secret, or still
    # uses its original one.
    fingerprint: str = ""

    previous: str = ""  # The previous fingerprint while a secret rotation is in progress.

    # True if the security mode is "mixed", and False if it is "open". The flag is ignored in
    # "enforced" mode.
    is_secured: bool = False

    is_reopened: bool = False  # True if an operator has switched a secured registry back to "open".
    invites: dict[bytes, Invite] = {}  # The invites, by the SHA-256 hash of their token.
    admitted: dict[bytes, AdmittedNode] = {}  # The admitted nodes, by key.

    # A map from each removed node's key to the configuration epoch of the removal.
    dismissed: dict[bytes, int] = {}

    def key_of(self, nid: int, members: Mapping[int, _Member]) -> bytes:
        """Return the key that is recorded for a node, or b"" if there is none yet."""
        if nid in members and members[nid].key:
            return members[nid].key
        return next((key for key, node in self.admitted.items() if node.nid == nid), b"")

    def validate_peer(self, nid: int, key: bytes, members: Mapping[int, _Member]) -> None:
        """Raise ``Invalid`` unless ``key`` is an accepted key for the node ``nid``.

        A node without a recorded key is accepted, because it has already proved in the handshake
        that it knows the cluster secret.
        """
        if key in self.dismissed:
            raise Invalid(
                f"The node was removed from the cluster in epoch {self.dismissed[key]}.",
                field="removed",
            )
        if self.key_of(nid, members) not in (b"", key):
            name = f"{members[nid].name} ({nid:08x})" if nid in members else f"{nid:08x}"
            raise Invalid(
                f"The peer's key does not match the key of node {name}. Empty the peer's data "
                "directory so that it can join as a new node.",
                field="key",
            )

    def refusal_of(self, command: AdmitNode, now_ms: int) -> Refused | None:
        """Return a refusal if the command's invite is not valid for the joining node."""
        invite = self.invites.get(command.invite)
        if invite is None or invite.until_ms <= now_ms:
            why = "is unknown or has expired"
        elif invite.node_key not in (b"", command.node_key):
            why = "was already used by another machine"
        elif invite.name not in ("", command.name):
            why = f"is for a node named {invite.name!r}"
        else:
            return None
        return Refused(
            Rejected.code, f"The invite {why}. Create a new one with 'waypost cluster invite'."
        )
