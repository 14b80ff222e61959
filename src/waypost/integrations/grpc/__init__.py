"""Load balancing and registration for gRPC, with asyncio support in ``waypost.grpc.aio``.

Example::

    stub = OrdersStub(waypost.grpc.channel("orders"))

    waypost.grpc.serve(server, "orders", port=server.add_insecure_port("0.0.0.0:8000"))

gRPC for Python does not support custom balancers, so these channels keep a subchannel for each
instance. Unary calls can be retried, whereas a stream stays on the instance where it started.
"""

lazy from waypost.integrations._options import ServeOptions
lazy from waypost.integrations.grpc import aio
lazy from waypost.integrations.grpc._sync_channel import channel
lazy from waypost.integrations.grpc._sync_server import LoadInterceptor, serve

__all__ = ["LoadInterceptor", "ServeOptions", "aio", "channel", "serve"]
