"""Read-only diagnostics for the console, the command line and Prometheus.

The state of a service becomes a problem in these steps:

1. On the node's ticks, ``monitor`` continues the scan in ``service_problems``, which visits each
   service that may have changed.
2. ``ServiceStates.judge`` in ``states`` decides its state. Besides the catalog, it reads the recent
   ``crashes``, the ``missing`` services and the ``call_faults``. A crash loop begins with the third
   crash in a row of one version on one machine.
3. If the service is down or degraded, ``service_problems`` words the problem, and lists the root
   causes first.

Rollouts, applications and agents find their own problems, in ``Monitor.on_survey``.

The overview's order and totals cover all services, so ``selections`` keeps them between requests.

A query enters at ``Diagnostics`` in ``operations``, which shows only what the principal may see.
``shows`` tests whether it may see a service. To *inspect* a service is a further permission, which
also reveals its consumers and the authors of its changes. ``with_private`` says whether the reader
of a problem may see the names of callers, machines and dependencies.
"""
