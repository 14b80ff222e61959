"""The client library, which serves both asyncio and blocking code from one background thread.

The public classes are in ``registry``, ``service``, ``registration``, ``live_views`` (``Watch``)
and ``blocking``.

A call by name needs only a ``consumer_core``, which owns these components:

- ``channel`` maintains one ``connection`` to the registry.
- ``live_views`` keeps watched services up to date.
- ``service_cache`` stores the last known instances on disk.

``waypost.connect`` opens a ``core``, which adds these:

- ``session`` keeps the client's instances registered.
- ``write_sender`` and ``request_sender`` send requests and retry them with ``backoff``.

The decision logic is free of I/O and clocks. ``failover`` chooses the next address,
``desired_state`` computes the commands to send, and ``view`` computes the changes to report.

All clients of a process share the event loop in ``thread``. ``loop_watchdog`` detects when the
application's own event loop is blocked.
"""
