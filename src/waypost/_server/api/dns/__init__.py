"""The DNS API, which serves the catalog over UDP and TCP.

These modules do no I/O:

- ``message`` parses queries and encodes records, and ``names`` interprets query names.
- ``zone`` looks up ``answers`` in the ``zone_data``, and ``records`` builds their records.
- ``replies`` turns an answer into a reply, with the help of ``record_order`` and ``encoding``.
- ``reply_cache`` keeps each ``cached_reply``, and ``lookup_log`` records what clients look up.

``large_queries`` builds the replies for large services in time slices. ``datagrams`` and
``connection`` implement the transports, and ``agent_queries`` answers agents. ``upstream`` resolves
external names through the ``forwarder``, and completes CNAME answers with ``alias_targets``.
``refused_queries`` reports refusals as a problem. ``server`` ties everything together.
"""
