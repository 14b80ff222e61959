"""Continuously replicate service instances from one registry to another.

``loop`` opens a backend for the source and for the target registry. ``backends`` has a module for
each type of registry, which keeps a current view of it as ``entries``. After a change in either
view, ``reconciler`` compares the two without I/O and plans the steps, and the target's backend
carries them out.

A sync writes a *copy* of each instance that it finds in the source registry, the original. A copy's
*path* lists the registries that it came through, starting with its origin, in which it was first
registered.

A sync stores no state of its own. The metadata of each copy has its path, so a restarted sync can
identify the instances that it wrote earlier.
"""

from waypost._base.extensions import Command, Extension

EXTENSION = Extension(
    "Sync",
    commands={
        "sync": Command(
            "command:sync", "Continuously copy instances between two registries.", needs_server=True
        )
    },
)
