"""Which nodes the cluster trusts: its secret, its invites, and the keys of its nodes.

The secret is known here by its fingerprint, and an invite by its hash.  The order of the log and
its time decide whether an invite is still good, so two nodes cannot both accept it.

Invariants: an invite admits one key; a key that was dismissed is never admitted again.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from msgspec.structs import replace

from waypost._protocol.commands import (
    AdmitNode,
    DismissNode,
    FinishRotation,
    Outcome,
    PutInvite,
    Refused,
    Reopen,
    RotateSecret,
    Secure,
)
from waypost.errors import Invalid, Rejected

if TYPE_CHECKING:
    from waypost._server.catalog.state import Catalog

INVITES_MAX: Final = 256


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


def secure(catalog: "Catalog", command: Secure) -> Outcome:
    if catalog.trust.fingerprint not in ("", command.fingerprint):
        return _OTHER_SECRET
    return _change(catalog, fingerprint=command.fingerprint, is_secured=True, is_reopened=False)


def reopen(catalog: "Catalog", _: Reopen) -> Outcome:
    if catalog.identities.is_enforced:
        return Refused(Rejected.code, "the registry was enforced meanwhile: ask again")
    return _change(catalog, is_secured=False, is_reopened=True)


def rotate_secret(catalog: "Catalog", command: RotateSecret) -> Outcome:
    trust = catalog.trust
    if trust.previous or trust.fingerprint not in ("", command.previous):
        return _OTHER_SECRET
    for key, node in trust.admitted.items():
        if key not in command.node_keys:
            dismiss_node(catalog, DismissNode(key, node.name, command.epoch))
    return _change(catalog, fingerprint=command.fingerprint, previous=command.previous, invites={})


def finish_rotation(catalog: "Catalog", _: FinishRotation) -> Outcome:
    return _change(catalog, previous="")


def put_invite(catalog: "Catalog", command: PutInvite) -> Outcome:
    now_ms = catalog.now_ms
    invites = {key: each for key, each in catalog.trust.invites.items() if each.until_ms > now_ms}
    if len(invites) >= INVITES_MAX:
        return Refused(Rejected.code, f"there are {INVITES_MAX} invites: wait until some expire")
    invites.setdefault(command.sha256, Invite(command.name, now_ms + command.lives_ms))
    return _change(catalog, invites=invites)


def admit_node(catalog: "Catalog", command: AdmitNode) -> Outcome:
    trust, key = catalog.trust, command.node_key
    if key in trust.dismissed:
        return Refused(Rejected.code, "key: this node was removed: empty its data directory")
    invites = dict(trust.invites)
    if command.invite:
        if refused := trust.refusal_of(command, catalog.now_ms):
            return refused
        invites[command.invite] = replace(invites[command.invite], node_key=key)
    node = trust.admitted.get(key, AdmittedNode(command.name, 0, bool(command.invite)))
    node = replace(node, nid=node.nid or command.nid)
    return _change(catalog, invites=invites, admitted={**trust.admitted, key: node})


def dismiss_node(catalog: "Catalog", command: DismissNode) -> Outcome:
    trust = catalog.trust
    admitted = {key: node for key, node in trust.admitted.items() if key != command.node_key}
    dismissed = {command.node_key: command.epoch, **trust.dismissed}
    return _change(catalog, admitted=admitted, dismissed=dismissed)


_OTHER_SECRET: Final = Refused(
    Rejected.code, "secret: the cluster has taken another one meanwhile: ask again"
)


def _change(catalog: "Catalog", **fields: object) -> Outcome:
    catalog.trust = replace(catalog.trust, **fields)
    catalog.applied.has_new_access = True
    return 0
