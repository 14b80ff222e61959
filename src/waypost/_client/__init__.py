"""The client library, which serves both asyncio and blocking code from one background thread.

The public classes are in ``registry``, ``service``, ``registration``, ``live_views`` (``Watch``)
and ``blocking``.

Each client has a ``core`` that owns these components:

- ``channel`` maintains one ``connection`` to the registry.
- ``session`` keeps the client's instances registered.
- ``live_views`` keeps watched services up to date.
- ``write_sender`` and ``request_sender`` send requests and retry them with ``backoff``.
- ``service_cache`` stores the last known instances on disk.

The decision logic is free of I/O and clocks. ``failover`` chooses the next address,
``desired_state`` computes the commands to send, and ``view`` computes the changes to report.

All clients of a process share the event loop in ``thread``. ``loop_watchdog`` detects when the
application's own event loop is blocked.
"""
