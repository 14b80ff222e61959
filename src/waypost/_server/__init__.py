"""The registry server, which requires the ``waypost[server]`` extra.

``Server`` (``app``) starts one node from a ``ServerConfig`` (``config``). ``wiring`` builds the
node's ``features``, and ``listeners`` opens a port for each API.

A write arrives at one of the APIs (``api``), which hands it to the ``registry``. The ``engine``
commits it to the log, and every node applies it to its ``catalog``. Reads and watches are served
from that catalog. All of this runs on one event loop, which ``runtime`` shares out among the
``tenants``.
"""
