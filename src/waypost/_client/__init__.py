"""The client library: one body of decisions, on a thread of its own, for asyncio and for threads.

What users hold: ``registry`` (the verbs), ``service`` (a live view to pick from), ``registration``
(one registered instance), ``Watch`` in ``live_views``, and ``blocking`` (the same for threads).

The ``core`` of each client holds the parts that do the work:
``channel`` (always one ``connection``, by ``failover``),
``session`` (keeps its instances registered), ``live_views`` (keep what it watches current),
``write_sender`` and ``request_sender`` (send until there is an answer, with one ``backoff``), and
``service_cache`` (what was last known, on disk).

Decisions know no clock, no chance, no network and no files: ``addresses`` (where a registry is),
``failover`` (which address next), ``desired_state`` (what must be said to have it registered) and
``view`` (what is known of a service, and what to tell when it changes).

All clients of a process run on ``client_thread``; ``loop_watchdog`` notices when the program's own
event loop stands still.
"""
