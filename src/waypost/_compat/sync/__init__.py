"""Continuously replicate service instances from one registry to another.

``loop`` opens a backend for the source and for the target registry. ``backends`` has a module for
each type of registry, which keeps a current view of it as ``entries``. After a change in either
view, ``reconciler`` compares the two without I/O and plans the steps, and the target's backend
carries them out.

Terms:

- A *copy* is an instance that a sync has written. An *original* is one that a provider has
  registered itself, and a copy's original is the instance in the source registry.
- A copy's *path* lists the registries that it came through, starting with its *origin registry*, in
  which it was first registered.
- An instance has *migrated* if its provider now registers it in the target instead of in the
  source.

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
