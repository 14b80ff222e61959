"""Lets gRPC call services by name: ``waypost.grpc.channel("orders")``, and ``waypost.grpc.aio``.

gRPC has no hook for a balancer in Python, so these are channels with a sub-channel for each
instance.  A call with one request and one answer is tried again; a stream stays where it began.
"""

from waypost.integrations.grpc import aio
from waypost.integrations.grpc._sync_channel import channel

__all__ = ["aio", "channel"]
