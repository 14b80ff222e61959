"""The *features*, which are built on the registry, one module or package each.

``wiring.build_features`` constructs them, and the APIs reach them through ``container.Features``.
The registry never imports a feature. A feature that needs the node's ticks, log entries, problems
or peer channels adds its callbacks in ``attach``, which ``wiring`` calls. A constructor adds none.
"""
