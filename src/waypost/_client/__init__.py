"""The client library, which serves both asyncio and blocking code from one background thread.

``connect`` returns a ``Registry`` (``registry``) or its ``blocking`` form. Both validate arguments,
and pass the work to a ``ClientCore`` (``core``), which runs on the client loop. It combines five
subpackages, each of which imports only those after it:

- ``keys`` reads, writes and watches keys, and holds locks.
- ``provider`` registers instances. ``Registry.register`` continues there.
- ``consumer`` watches services. ``Registry.service`` and ``Registry.watch`` continue there.
- ``link`` keeps one connection to a node, and retries requests and writes.
- ``settings`` reads the arguments, the environment and the default namespace.

``Registry.resolve`` is a single request, and ``lookup`` chooses between its response and the cache.
The requests in ``admin`` need no client, and open a connection each.

Four more subpackages serve the adapters, the hooks and the proxy:

- ``calls`` makes calls by service name, for any client library.
- ``balance`` chooses the instance for each call. It is pure, and ``consumer`` uses it too.
- ``lifecycle`` registers and drains a server's instance.
- ``probes`` runs one probe of a health check, also for nodes and agents.

Instances can also come from the client's configuration instead of the registry, through a
``static:`` address or ``$WAYPOST_OVERRIDE``. A client with such an address never connects.
"""
