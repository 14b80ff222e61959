"""The scheduling of work on a node's event loop, and the list of the node's problems.

Work whose amount depends on clients runs in time slices of 2 ms of CPU time, so that an iteration
of the loop stays short however many requests, waiters and watchers there are. Work that does not
fit into the current slice is deferred to a later one. A long response is built like this:

1. The handler loops over the instances with a helper from ``chunking``, such as ``cooperatively``.
2. After each item, the helper asks ``Scheduler.has_time`` (``scheduler``).
3. When the slice is spent, the task waits in one of the scheduler's queues, where tenants take
   turns. Meanwhile, the loop serves sockets, timers and consensus.

Periodic work goes through ``wakeups``, so that an idle node wakes rarely. A component that fails
reports to ``problems``.
"""
