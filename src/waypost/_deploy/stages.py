"""The entries that the registry has at each stage of a deploy. This module performs no I/O.

The old release must keep working until the new one is accepted, and again after a rejection. A
deploy therefore only adds at first, and applies the exact file at the end.
"""

from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import asdict, replace

from waypost._protocol.access.identities import Grants
from waypost._protocol.native.applications import identity_of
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

    for (kind, name), new in file.items():
        if name not in programs.values() or not isinstance(new, DeclaredService | DeclaredWorker):
            continue

        entry = entries[kind, name]
        if (kind, name) not in stored:  # Its turn may be minutes away.
            entry = replace(entry, min_instances=0)
        if isinstance(new, DeclaredService):
            is_canary = name in canaries
            entry = replace(
                entry, rollout=new.rollout, variables=new.variables, automatic=is_canary
            )
        entries[kind, name] = entry

    for (kind, name), old in entries.items():
        is_program = ("identities", identity_of(name)) in stored
        is_removed = is_program and (kind, name) not in file
        if is_removed and isinstance(old, DeclaredService | DeclaredWorker):
            # The deploy stops it before it deletes the entry, which must not be an error.
            entries[kind, name] = replace(old, min_instances=0)
    return entries


def with_programs(stored: Entries, file: Entries, programs: Mapping[str, str]) -> Entries:
    """Add only the entries and the grants that some programs lack."""
    entries = dict(stored)
    for (kind, name), entry in file.items():
        if kind in NAMED_KINDS and name in programs.values():
            entries.setdefault((kind, name), entry)
        elif kind == "identities" and name in programs:
            entries[kind, name] = _with_old_grants(stored.get((kind, name)), entry)
    return unenforced(entries)


def with_old_access(stored: Entries, file: Entries) -> Entries:
    """Return the file's entries, but take no access away."""
    entries = dict(file)
    for (kind, name), old in stored.items():
        if kind == "identities" and (kind, name) in file:
            entries[kind, name] = _with_old_grants(old, file[kind, name])
        elif kind not in NAMED_KINDS:
            entries[kind, name] = old
    return entries


def unenforced(entries: Entries) -> Entries:
    """Return entries that leave the enforcement of mutual TLS as it is."""
    changed = dict(entries)
    for key, entry in entries.items():
        if isinstance(entry, DeclaredService):
            changed[key] = replace(entry, mtls=None)
    return changed


def services_with_identity(entries: Entries) -> list[str]:
    """Return the services that have an identity of their own, as each program has."""
    services = [name for kind, name in entries if kind == "services"]
    return [name for name in services if ("identities", name.replace("/", ".")) in entries]


def _with_old_grants(old: Entry | None, new: Entry) -> Entry:
    if not (isinstance(old, Grants) and isinstance(new, Grants)):
        return new

    merged_grants = dict[str, Any]()
    for key, names in asdict(new).items():
        if isinstance(getattr(new, key), tuple):
            merged_grants[key] = tuple(sorted({*names, *getattr(old, key)}))
    return replace(old, viewer=old.viewer or new.viewer, **merged_grants)
