"""The features, which are built on the registry, one module or package each.

``wiring.build_features`` constructs them, and the APIs reach them through ``container.Features``.
The registry never imports a feature. A feature keeps its own state, and never modifies the catalog
except by a write to the log. If it needs the node's ticks, log entries, problems or peer channels,
it adds its callbacks in ``attach``, which ``wiring`` calls. A constructor adds none.

``design/node.md`` lists these callbacks, and the imports between features.
"""
