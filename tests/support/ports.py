"""Loopback ports that parallel tests cannot take from each other.

Prefer port 0 where a server reports the port that it was given. ``free_ports`` is for a port that
must be known in advance, must survive a restart, or must refuse connections. It is also free on
every other address and for UDP, and so is the TCP port 1000 above it. Port 0 promises none of this.
"""

from waypost._base.net.free_ports import free_ports

__all__ = ["free_port", "free_ports"]


def free_port() -> int:
    """Reserve and return one unused port."""
    return free_ports(1)[0]
