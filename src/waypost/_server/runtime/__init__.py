"""The scheduling of work on the event loop.

``scheduler`` shares each iteration of the loop between clients, and ``chunking`` splits long loops
into slices. ``ticker`` runs periodic work, ``garbage`` schedules the garbage collector, and
``problems`` collects the failures of components and background tasks.
"""
