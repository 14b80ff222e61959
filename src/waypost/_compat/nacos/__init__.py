"""The Nacos API: naming over gRPC and HTTP, plus the configuration service that Dubbo needs.

HTTP requests arrive in ``app``. gRPC requests arrive through ``server`` and ``grpc_connection`` in
one ``connected_client`` per connection, whose ``client_instances`` orders its writes. Both APIs
write through ``registrations``, and translate with ``names`` and ``instances``. Both read a
service's cached ``host_list`` from ``catalog_view``. After a change, ``subscriptions`` pushes that
list to the subscribers.

Nacos calls an instance a host. A Nacos name maps to a Waypost service with a *hashed name*, such as
``orders-3f9a2c71``. Most also map to a *plain name*, such as ``orders`` (see ``names``). Several
Nacos names can have the same plain name, for example ``orders`` and ``Orders``. The first to
register there claims it, and the others use their hashed names.
"""

from waypost._base.extensions import Extension

EXTENSION = Extension(
    "Nacos", listener="listener:NacosListener", path="nacos", metrics="metrics:METRICS"
)
