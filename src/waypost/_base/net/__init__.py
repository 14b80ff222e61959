"""Addresses, name lookups, connections, TLS and HTTP, for the client, the proxies and the server.

The modules for addresses and lookups stand alone. The others form the layers of a proxy's
connection, from the socket upwards:

1. ``tls`` is the transport for TLS. Between two proxies, ``reusable_tls`` lets it carry one
   connection of a program after another.
2. ``connection`` has the flow control and the ways to close. It notices a vanished peer through
   ``keepalive``.
3. Its subclasses either speak ``http``, or are the ends of a ``tunnel``, which copies bytes in both
   directions.
"""
