"""What every part shares. It imports only ``errors`` and ``model``.

- ``protocol`` has the formats of the client and the server, and decides which instances get calls.
- ``net`` has addresses, TLS and the HTTP connections.
- ``os`` has forks, threads, signals, files and logging.

Every process imports this file, so it must import nothing.
"""
