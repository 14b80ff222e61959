"""The scheduling of work on the event loop.

``scheduler`` shares each iteration of the loop between clients, and ``chunking`` splits long loops
into slices. ``wakeups`` decides when an idle node wakes, and ``ticker`` runs its periodic work.
``garbage`` schedules the garbage collector, ``imports`` loads rarely used code, and ``problems``
collects the failures of components and background tasks. ``stall_meter`` measures the longest
iteration.
"""
