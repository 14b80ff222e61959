"""Register enough data to fill the buffers of a connection."""

from tests.support.native_peer import Peer
from waypost._base.protocol.native.commands import ClientCommand, Register
from waypost.model import Instance

TEXT = "x" * 500


def large_registration(n: int, generation: int = 0) -> Register:
    """Return a registration of about 2 KB."""
    meta = {f"key-{k}": TEXT for k in range(4)}
    return Register(
        Instance("orders", f"o-{n}", "10.0.0.1", 8080, version=f"{generation}", meta=meta)
    )


async def fill(peer: Peer, instances: int, generation: int = 0) -> int:
    """Register many large instances, and return the revision."""
    revision = 0
    for first in range(0, instances, 400):
        group: list[ClientCommand] = [
            large_registration(n, generation) for n in range(first, min(first + 400, instances))
        ]
        revision = (await peer.write(*group)).revision
    return revision
