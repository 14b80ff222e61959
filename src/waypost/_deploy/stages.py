"""The entries that the registry has at each stage of a deploy. This module performs no I/O.

The old release must keep working until the new one is accepted, and again after a rejection. A
deploy therefore only adds at first, and applies the exact file at the end.
"""

from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import asdict, replace

from waypost._protocol.access.identities import Grants
from waypost._protocol.native.declarations import (
    NAMED_KINDS,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryKey,
)

Entries = dict[EntryKey, Entry]


def before_release(
    stored: Entries, file: Entries, programs: Mapping[str, str], canaries: Collection[str]
) -> Entries:
    """Add the programs and their grants, and the plans by which they are judged.

    Args:
        stored: The entries of the file's source before the deploy.
        file: The entries of the file.
        programs: The declared name of each program, by the name of its identity.
        canaries: The declared names of the services whose new version is a canary.
    """
    entries = with_programs(stored, file, programs)
    for key in [key for key in file if key[1] in programs.values()]:
        entry, new = entries.get(key), file[key]
        if key not in stored and isinstance(entry, DeclaredService | DeclaredWorker):
            entries[key] = entry = replace(entry, min_instances=0)  # Its turn may be minutes away.
        if isinstance(entry, DeclaredService) and isinstance(new, DeclaredService):
            entry = replace(entry, rollout=new.rollout, variables=new.variables)
            entries[key] = replace(entry, automatic=key[1] in canaries)
    return entries


def with_programs(stored: Entries, file: Entries, programs: Mapping[str, str]) -> Entries:
    """Add only the entries and the grants that some programs lack."""
    entries = dict(stored)
    for (kind, name), entry in unenforced(file).items():
        if kind in NAMED_KINDS and name in programs.values():
            entries.setdefault((kind, name), entry)
        elif kind == "identities" and name in programs:
            entries[kind, name] = _united(stored.get((kind, name)), entry)
    return unenforced(entries)


def with_old_access(stored: Entries, file: Entries) -> Entries:
    """Return the file's entries, but take no access away."""
    access = {key: entry for key, entry in stored.items() if key[0] not in NAMED_KINDS}
    grants = {key: _united(stored.get(key), e) for key, e in file.items() if key[0] == "identities"}
    return file | access | grants


def unenforced(entries: Entries) -> Entries:
    """Return entries that leave the enforcement of mutual TLS as it is."""
    return {
        key: replace(entry, mtls=None) if isinstance(entry, DeclaredService) else entry
        for key, entry in entries.items()
    }


def _united(old: Entry | None, new: Entry) -> Entry:
    if not (isinstance(old, Grants) and isinstance(new, Grants)):
        return new
    both: dict[str, Any] = {
        key: tuple(sorted({*value, *getattr(new, key)}))
        for key, value in asdict(old).items()
        if isinstance(getattr(new, key), tuple)
    }
    return replace(old, viewer=old.viewer or new.viewer, **both)
