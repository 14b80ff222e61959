"""The native protocol's messages that manage a cluster's members and its access control."""

from typing import Final, Literal

import msgspec

from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost.errors import repr_without

ClusterOperation = Literal["status", "add", "remove", "replace", "transfer", "switch", "upgrade"]


class ClusterRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to inspect or change the cluster membership.

    The node responds with ``ClusterState`` after the change has completed.
    """

    operation: ClusterOperation
    name: str = ""  # The node to add, remove or replace, or to transfer leadership to.
    other: str = ""  # The replacement node for a `replace` operation.
    engine: str = ""  # The engine to switch to.
    settings: dict[str, str] = {}  # The settings for the new engine.
    anyway: bool = False  # Whether to `upgrade` even if that cuts off clients.


# The `last_contact_ms` of a member that reaches the responding node, but not the reverse.
UNREACHABLE: Final = -2


class MemberView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cluster node, as seen by the responding node."""

    name: str
    nid: int  # The node id, which is chosen at random when the data directory is created.
    address: str

    # The node's role: "leader", "follower" or "learner", or "away" if it is not responding.
    role: str

    votes: bool

    # The index of the last log entry that the node is known to have stored. Only the leader tracks
    # this index for other nodes.
    held: int

    # The time since this member last communicated with the responding node. It is 0 for that node
    # itself, and -1 if the two have never communicated. It is `UNREACHABLE` if the member can
    # connect to the responding node, but not the reverse.
    last_contact_ms: int
    # The credential with which the node joined: "secret" or "invite", or "" if the cluster does not
    # authenticate its nodes.
    admitted_by: str = ""


class ClusterState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``ClusterRequest``, with the members and their replication progress."""

    node: str  # The name of the responding node.
    cluster: str
    engine: str
    epoch: int
    # Whether the epoch is released, which a committed entry in it shows. A quorum of its members
    # then has all entries of the earlier epochs.
    released: bool
    leader: str  # The leader's name, or "" if none is known.
    last: int  # The index of the last log entry.
    commit: int
    members: list[MemberView]

    # A sentence that explains why the responding node rejects writes, or "" if it accepts them.
    unready_reason: str = ""


# The access control operations. `open` lowers the authentication mode by one level, from enforced
# to mixed or from mixed to open. `obtain` stores a holder's token, and `check-token` tests a token.
# The grant `deploy` allows only these two operations.
AccessOperation = Literal[
    "list",
    "allow",
    "rotate",
    "revoke",
    "secure",
    "enforce",
    "open",
    "invite",
    "rotate-secret",
    "finish-rotation",
    "trust",
    "distrust",
    "obtain",
    "check-token",
]


class AccessRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to inspect or change access control.

    The node responds with the ``AccessState`` after the change.
    """

    operation: AccessOperation
    name: str = ""  # The identity name. For `list`, an empty name selects all identities.
    grants: Grants = Grants()

    # The hash of a new token. The token itself never leaves the client that generated it.
    sha256: bytes = b""

    # A token lifetime in milliseconds. For the `allow` operation, this is the lifetime of the new
    # token, and 0 means no expiry. For the `rotate` operation, this is how long the older tokens
    # remain valid.
    ms: int = 0

    replaces: bool = False  # Whether `allow` or `trust` may overwrite an identity or a rule.
    anyway: bool = False  # Whether to proceed even if the change would cut off clients.
    secret: str = ""  # For `rotate-secret`, the new secret. If it is empty, the node generates one.
    # For `rotate-secret`, the nodes that must not receive the new secret.
    without: tuple[str, ...] = ()
    # For `rotate-secret`, the learners (non-voting nodes) that receive the new secret. They must be
    # listed, because an attacker with the old secret could have joined as a learner.
    learners: tuple[str, ...] = ()
    # Whether `secure` may send the cluster secret in plaintext to nodes that do not have it yet.
    sends_secret: bool = True
    rule: TrustRule | None = None  # The rule that `trust` adds.
    # The grants that the identity must still have for `allow` to change it, or None.
    previous: Grants | None = None
    holder: str = ""  # The holder for an admin's `obtain`. Any other identity is its own holder.

    __repr__ = repr_without("secret")


class IdentityView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A summary of an identity that omits its credentials."""

    name: str
    grants: Grants
    tokens: int

    # The time until the identity's last token expires, 0 without a token, or -1 for never.
    ends_in_ms: int

    instances: int  # The number of instances that the identity owns.

    # Whether the identity lacks a token because its last one has recently expired.
    is_expired: bool = False

    holders: tuple[str, ...] = ()  # The machines that hold one of the tokens.


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The counts of everything that ended because a trust rule was changed or removed."""

    identities: int = 0
    tokens: int = 0
    instances: int = 0
    lock_sessions: int = 0


class AccessState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AccessRequest``, with the identities and their grants."""

    is_enforced: bool
    identities: list[IdentityView]

    # The result of the operation. The `allow` operation returns 1 if the identity was created or
    # changed. The `revoke` operation returns the number of removed instances. The `check-token`
    # operation returns 1 if the token belongs to the identity and has no deadline.
    outcome: int = 0

    # The registry fingerprint for connection strings, or "" if the cluster has no secret.
    fingerprint: str = ""

    mode: AuthMode = "open"
    sent_to: list[str] = []  # The nodes to which this request has sent the cluster secret.
    addresses: tuple[str, ...] = ()  # The addresses at which other machines can reach the nodes.
    rules: list[TrustRule] = []  # The trust rules, oldest first.

    # For `trust`, the reason why the node cannot load the issuer's keys, or "" if it can.
    keys_failure: str = ""

    ended: Ended = Ended()
    warning: str = ""  # What the admin must still do after `allow` or `rotate`, or "".


decode_cluster_request = msgspec.msgpack.Decoder(ClusterRequest).decode
decode_cluster_state = msgspec.msgpack.Decoder(ClusterState).decode
decode_access_request = msgspec.msgpack.Decoder(AccessRequest).decode
decode_access_state = msgspec.msgpack.Decoder(AccessState).decode
