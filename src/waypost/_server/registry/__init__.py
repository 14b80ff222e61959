"""A node's write queue, sessions, reads, watches and authorization.

``node`` connects the catalog to its log, and ``operations.services`` is the interface for the APIs
and the features. Nothing in this package imports a feature.
"""
