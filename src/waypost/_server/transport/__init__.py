"""A node's sockets below the APIs: the native port, TLS, and the connections that the node opens.

Clients and peers arrive on the same ``port``. In a secured cluster, a ``tls_listener`` paces the
handshakes. The native API reads a connection's first frame, and passes a peer's connection to
``Peers.accept`` (``peers``).

Two members have one connection per direction, so that neither direction blocks the other. A message
to a peer (``peer_frames``) goes from ``Peers.send`` through the outgoing one (``peer_link``). The
peer receives it in ``peer_inbound``, and passes it to its ``PeerListener``. If a peer connects
without TLS, its credentials have no key.

Connections to the addresses that clients have registered go through the ``dialer``, which obeys
``allowed_addresses``. So do the requests to ``webhooks``.
"""
