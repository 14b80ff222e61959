"""The DNS API, which serves the catalog over UDP and TCP.

An *answer* is the result of a lookup, with all of its DNS records and their weights. A *reply* is
the message for one query, which has the records that fit, in a weighted random order. A client's
``scope`` has its namespace and its grants, or is None if it sees everything. In this package,
"record" means a DNS record, except that the class ``Record`` is an instance in the catalog.

A query for ``orders.service.waypost`` takes this path:

1. ``udp`` or ``tcp`` receives it, and ``server`` passes it to ``Replies.reply`` (``replies``).
2. Most replies are in the ``reply_cache``. Otherwise, ``message`` parses the query.
3. ``Zone.answer`` (``zone``) interprets the name (``names``), reads the instances
   (``catalog_view``) and builds their ``records``.
4. ``answers`` orders the records and encodes the reply, which is cached and sent.

Steps 2 to 4 do no I/O. Two kinds of query have to wait. ``large_queries`` builds the answers for
large services in time slices, and ``upstream`` resolves external names and the targets of CNAME
records. The queries that agents pass on arrive at the native port, and go to ``agent_queries``.
"""
