"""The local node as a participant in an etcd epoch."""

from typing import Final

import msgspec

from waypost._consensus.core.contract import Nid
from waypost._server.registry.node import Node
from waypost._server.transport.peer_frames import PeerHello

ANYWAY: Final = "anyway"  # The epoch setting that permits an etcd without authentication.


class Participant(msgspec.Struct, frozen=True):
    nid: Nid  # The member id for the core. A diskless node is not in the epoch, so it borrows one.
    node: Node
    hello: PeerHello  # The node's identity toward its peers, which has the node's own id.
