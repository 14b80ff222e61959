"""Copies instances between two registries, for as long as both are in use.

``reconciler.py`` decides what to write, and is pure.  ``loop.py`` runs it on two *sides*, of
which ``schemes/`` has one for each kind of registry.  A sync stores nothing: each copy says where
it came from, so a sync that starts again finds its own work in the registries.
"""
