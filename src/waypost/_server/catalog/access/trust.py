"""Apply the commands that manage the cluster secret, invites and node keys.

The catalog stores only the fingerprint of the secret and the hash of each invite. Log order and
cluster time determine whether an invite is still valid, so it cannot be redeemed twice on different
nodes.

Invariants: an invite admits only one key, and a dismissed key is never admitted again.
"""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.commands import (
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
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.trust import AdmittedNode, Invite
from waypost.errors import Rejected

# The maximum number of unexpired invites. The whole invite table is copied whenever it changes, so
# the limit is low.
INVITES_MAX: Final = 256

_OTHER_SECRET: Final = Refused(
    Rejected.code, "The cluster secret changed in the meantime. Try again."
)


def secure(catalog: Catalog, command: Secure) -> Outcome:
    """Record the cluster secret, and leave the "open" security mode."""
    if catalog.trust.fingerprint not in ("", command.fingerprint):
        return _OTHER_SECRET
    return _change(catalog, fingerprint=command.fingerprint, is_secured=True, is_reopened=False)


def reopen(catalog: Catalog, _: Reopen) -> Outcome:
    """Return to the "open" security mode."""
    if catalog.identities.is_enforced:
        return Refused(
            Rejected.code, "The registry was switched to enforced mode in the meantime. Try again."
        )
    return _change(catalog, is_secured=False, is_reopened=True)


def rotate_secret(catalog: Catalog, command: RotateSecret) -> Outcome:
    """Switch to a new secret, cancel all invites, and dismiss the nodes that lack the secret."""
    trust = catalog.trust
    is_still_rotating = bool(trust.previous)
    # The stored fingerprint is empty while the cluster uses its original secret.
    replaces_current_secret = trust.fingerprint in ("", command.previous)
    if is_still_rotating or not replaces_current_secret:
        return _OTHER_SECRET

    for key, node in trust.admitted.items():
        if key not in command.node_keys:
            dismiss_node(catalog, DismissNode(key, node.name, command.epoch))
    return _change(catalog, fingerprint=command.fingerprint, previous=command.previous, invites={})


def finish_rotation(catalog: Catalog, _: FinishRotation) -> Outcome:
    return _change(catalog, previous="")


def put_invite(catalog: Catalog, command: PutInvite) -> Outcome:
    """Add an invite, and drop the expired ones."""
    now_ms = catalog.now_ms
    invites = {
        key: invite for key, invite in catalog.trust.invites.items() if invite.until_ms > now_ms
    }
    if len(invites) >= INVITES_MAX:
        return Refused(
            Rejected.code,
            f"The limit of {INVITES_MAX} invites has been reached. Wait until some expire.",
        )
    invites.setdefault(command.sha256, Invite(command.name, now_ms + command.lifetime_ms))
    return _change(catalog, invites=invites)


def admit_node(catalog: Catalog, command: AdmitNode) -> Outcome:
    """Record a joining node's key, and bind its invite to that key."""
    trust = catalog.trust
    key = command.node_key
    if key in trust.dismissed:
        return Refused(
            Rejected.code,
            "This node was removed from the cluster. Empty its data directory before it "
            "joins again.",
        )

    invites = dict(trust.invites)
    if command.invite:
        if refused := trust.refusal_of(command, catalog.now_ms):
            return refused
        invites[command.invite] = replace(invites[command.invite], node_key=key)

    # A node that is already admitted keeps its record. Only a missing node id is filled in.
    new_node = AdmittedNode(command.name, nid=0, is_invited=bool(command.invite))
    node = trust.admitted.get(key, new_node)
    node = replace(node, nid=node.nid or command.nid)
    return _change(catalog, invites=invites, admitted={**trust.admitted, key: node})


def dismiss_node(catalog: Catalog, command: DismissNode) -> Outcome:
    """Revoke a node's key permanently. A repeated dismissal keeps the epoch of the first."""
    trust = catalog.trust
    admitted = {key: node for key, node in trust.admitted.items() if key != command.node_key}
    dismissed = {command.node_key: command.epoch, **trust.dismissed}
    return _change(catalog, admitted=admitted, dismissed=dismissed)


def _change(catalog: Catalog, **fields: object) -> Outcome:
    catalog.trust = replace(catalog.trust, **fields)
    catalog.applied.has_new_access = True
    return 0
