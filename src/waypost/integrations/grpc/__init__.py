"""Load balancing and registration for gRPC, with asyncio support in ``waypost.grpc.aio``.

Example::

    stub = OrdersStub(waypost.grpc.channel("orders"))

    waypost.grpc.serve(server, "orders", port=server.add_insecure_port("0.0.0.0:8000"))

gRPC for Python does not support custom balancers, so these channels keep a subchannel for each
instance. Unary calls can be retried, whereas a stream stays on the instance where it started.
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["LoadInterceptor", "ServeOptions", "aio", "channel", "serve"]

if TYPE_CHECKING:
    from waypost.integrations._options import ServeOptions
    from waypost.integrations.grpc import aio
    from waypost.integrations.grpc._sync_channel import channel
    from waypost.integrations.grpc._sync_server import LoadInterceptor, serve
else:
    __getattr__ = lazy_names(
        __name__,
        ServeOptions=".._options",
        channel="._sync_channel",
        LoadInterceptor="._sync_server",
        serve="._sync_server",
        aio=".aio",
    )
