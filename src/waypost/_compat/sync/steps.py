"""Define the steps that the reconciler plans and that the backends carry out."""

from typing import Literal

import msgspec

from waypost._compat.sync.entries import BackendEntry, address_of


class SyncStep(msgspec.Struct, frozen=True, gc=False):
    """A difference between the source and target registries, and the action that resolves it."""

    action: Literal["add", "update", "remove", "hold", "skip"]
    """``add``, ``update`` and ``remove`` are writes. The other two actions only report a
    difference: ``hold`` is a removal that is delayed, and ``skip`` is a write that is not possible.
    """
    entry: BackendEntry
    """The entry that the target registry currently stores, or will store after the write."""
    why: str
    copy: BackendEntry | None = None
    """The entry to write to the target registry. Only ``add`` and ``update`` steps have one."""

    @property
    def is_put(self) -> bool:
        return self.copy is not None

    def __str__(self) -> str:
        instance = self.entry.instance
        return f"{self.action} {instance.service} at {address_of(instance)}: {self.why}"
