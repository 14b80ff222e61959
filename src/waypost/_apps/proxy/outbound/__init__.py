"""The outbound proxy, through which a local program calls other services.

An *upstream* is a service that the proxy offers on a local port. ``upstreams`` opens the ports, and
a ``port.LocalPort`` has the state that the connections to one of them share. An HTTP request takes
this way:

1. ``callers`` learns the version of HTTP from a connection's first bytes, and gives each request a
   ``Forwarder``. It checks ``Host`` and ``Origin`` with ``hosts``, and starts the call.
2. ``http_call`` carries out the call's steps. Each attempt gets a connection from ``pools``, which
   the ``dialer`` opens if none is free. ``grpc_call`` adds gRPC's timeouts and statuses.
3. When the head of a response arrives, the call either retries or lets the response pass.

While several versions get calls, ``pages`` keeps a browser's page on one of them. A connection of
another protocol is a ``tcp_call``. ``resets`` ends the long-lived connections that must leave their
instance.
"""
