"""Connects a client to the registry.

The *channel* (``channel``) keeps one ``connection`` to a node for as long as the client is open.
A failover takes this path:

1. The connection breaks, or ``liveness`` finds that the node hangs or has lost its peers, or
   ``retry`` that its errors last, or the node asks its clients to leave.
2. If the connection is gone, ``failover`` chooses the next address and the delay, and
   ``parallel_attempts`` connects. If it is still open, ``node_search`` first connects to another
   node, and the old connection closes afterwards.
3. ``open_connection`` verifies the node (``node_tls``), and sends the token. With a JWT, it first
   exchanges that for a token (``login``).
4. The channel calls ``connected`` on the client's core, which restores the session and the watches.

``write_sender`` resends a write under the same id, so that it is applied exactly once.
``request_sender`` repeats the idempotent requests. A caller that can do without the registry waits
until ``registry_silence`` gives up.
"""
