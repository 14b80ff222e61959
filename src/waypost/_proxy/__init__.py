"""The local proxy, which gives programs in any language the balancer of ``_calls``.

The proxy is an adapter, so it has no rule for balancing or retries. Its connections are those of
``_net``.

``server`` accepts the connections to the ports of ``outbound``, which chooses the instances.
``forward`` joins a caller's HTTP stream to that of an instance, and ``blame`` decides which of them
has caused a failure. TCP connections and upgraded HTTP connections go through a ``tunnel``.
"""
