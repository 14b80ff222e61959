"""The DNS door: what every resolver, proxy and libc can ask, over UDP and TCP.

Reading order: ``message`` (questions read, records written), ``names`` (what a name asks for),
``zone`` (what the catalog says to that), ``replies`` (fitted, kept, put in order): all of these
without a socket.  Then ``datagrams``, ``connection``, ``forwarder`` (names of others, if we are
told to ask for them), and ``server``, which holds them together.
"""
