"""The features that are built on the registry, one module or package each.

A feature receives its dependencies in its constructor, and only ``wiring.build_features`` calls
that constructor. The APIs reach the features through ``container.Features``. The registry never
imports a feature, so a feature adds its own callbacks, problems, metrics and peer channels.
"""
