"""Load balancing for gRPC clients, with asyncio support in ``waypost.grpc.aio``.

Example::

    stub = OrdersStub(waypost.grpc.channel("orders"))

gRPC for Python does not support custom balancers, so these channels keep a subchannel for each
instance. Unary calls can be retried, whereas a stream stays on the instance where it started.
"""

from waypost.integrations.grpc import aio
from waypost.integrations.grpc._sync_channel import channel

__all__ = ["aio", "channel"]
