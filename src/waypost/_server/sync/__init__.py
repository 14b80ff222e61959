"""Continuous copying of instances between two registries.

``reconciler`` contains the pure logic that decides which writes are needed. ``loop`` runs it
against two backends, and ``backends`` has an implementation for each type of registry.

A sync is stateless. Each copy records its origin, so a restarted sync recognizes its own copies in
the registries.
"""
