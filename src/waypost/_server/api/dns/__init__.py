"""The DNS API, which serves the catalog over UDP and TCP.

The lower layers do no I/O. ``message`` parses queries and encodes records, ``names`` interprets
query names, ``zone`` looks up the records, and ``replies`` truncates, caches and shuffles the
replies. ``large_queries`` builds the replies for large services in time slices, ``datagrams`` and
``connection`` implement the transports, ``forwarder`` queries upstream servers, and ``server`` ties
everything together.
"""
