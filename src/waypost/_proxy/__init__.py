"""The local proxy, which gives programs in any language the balancer of ``_calls``.

The proxy is an adapter, so it has no rule for balancing or retries.

``upstreams`` opens the ports, and ``server`` accepts their connections. An HTTP ``caller`` starts
an ``exchange`` for each request. Its ``http_call`` sends the request over a connection to an
``instance``. TCP connections and upgraded HTTP connections go through a ``tunnel``.
"""
