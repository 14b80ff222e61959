"""Continuously replicate service instances from one registry to another.

An instance that a sync has written to the target registry is called a *copy*, and the instance in
the source registry is its *original*.

``reconciler`` contains the pure logic that decides which writes are needed. It uses
``wanted_copies``, ``recent_writes``, ``disappearances`` and ``spellings``. ``loop`` and ``one_way``
run that logic against two backends, and ``backends`` has a module for each type of registry.

A sync stores no state of its own. The metadata of each copy names the registry that it came from,
so a restarted sync can identify the instances that it wrote earlier.
"""

from waypost._extensions import Command, Extension

EXTENSION = Extension(
    "Sync",
    commands={
        "sync": Command(
            "command:sync", "Continuously copy instances between two registries.", needs_server=True
        )
    },
)
