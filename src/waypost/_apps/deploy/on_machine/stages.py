"""Computes the registry's entries for each stage of a deploy. This module performs no I/O.

The old release must keep working until the new one is accepted, and again after a rejection. A
deploy therefore only adds at first, and applies the exact file at the end.

An entry's key is its kind and its name, as in ``("services", "shop/web")``. The functions share
these arguments:

- ``stored``: The application's entries in the registry before the deploy.
- ``file``: The entries in the new release's services.toml.
- ``programs``: The full name of each program, by the name of its identity.
"""

from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import asdict, replace

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.applications import identity_of
from waypost._base.protocol.native.declarations import (
    NAMED_KINDS,
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryKey,
)

Entries = dict[EntryKey, Entry]


def before_release(
    stored: Entries, file: Entries, programs: Mapping[str, str], canaries: Collection[str]
) -> Entries:
    """Return the entries to apply before the first new program starts.

    They add the programs, their grants, and the rollout plans by which new versions are judged.
    ``canaries`` has the full names of the services whose new version is a canary.
    """
    entries = with_programs(stored, file, programs)
    _prepare_new_programs(entries, stored, file, programs.values(), canaries)
    _allow_removed_programs_to_stop(entries, stored, file)
    _allow_change_of_singletons(entries, file)
    return entries


def _prepare_new_programs(
    entries: Entries,
    stored: Entries,
    file: Entries,
    full_names: Collection[str],
    canaries: Collection[str],
) -> None:
    """Give the services in ``entries`` their new rollout plans, and let new programs be absent."""
    for (kind, name), new in file.items():
        if name not in full_names or not isinstance(new, DeclaredService | DeclaredWorker):
            continue

        entry = entries[kind, name]
        if (kind, name) not in stored:  # The deploy may start the program only minutes later.
            entry = replace(entry, min_instances=0)
        if isinstance(new, DeclaredService):
            is_canary = name in canaries
            entry = replace(
                entry, rollout=new.rollout, variables=new.variables, automatic=is_canary
            )
        entries[kind, name] = entry


def _allow_removed_programs_to_stop(entries: Entries, stored: Entries, file: Entries) -> None:
    """Require no instances of a program that the deploy stops before it deletes the entry."""
    for (kind, name), old in entries.items():
        is_program = ("identities", identity_of(name)) in stored
        is_removed = is_program and (kind, name) not in file
        if is_removed and isinstance(old, DeclaredService | DeclaredWorker):
            entries[kind, name] = replace(old, min_instances=0)


def _allow_change_of_singletons(entries: Entries, file: Entries) -> None:
    """Expect of a program that gains or loses ``singleton`` only what both versions do."""
    for key, new in file.items():
        old = entries.get(key)
        if isinstance(old, DeclaredWorker) and isinstance(new, DeclaredWorker):
            entries[key] = replace(old, singleton=old.singleton and new.singleton)
        elif isinstance(old, DeclaredJob) and isinstance(new, DeclaredJob):
            entries[key] = replace(old, singleton=old.singleton or new.singleton)


def with_programs(stored: Entries, file: Entries, programs: Mapping[str, str]) -> Entries:
    """Return the stored entries, plus the declarations and grants that ``programs`` lack."""
    entries = dict(stored)
    for (kind, name), entry in file.items():
        if kind in NAMED_KINDS and name in programs.values():
            entries.setdefault((kind, name), entry)
        elif kind == "identities" and name in programs:
            entries[kind, name] = _with_old_grants(stored.get((kind, name)), entry)
    return unenforced(entries)


def after_failure(stored: Entries, file: Entries, programs: Mapping[str, str]) -> Entries:
    """Return the entries for a failed deploy, which has replaced only ``programs``."""
    entries = with_programs(stored, file, programs)
    for (kind, name), new in file.items():
        if name in programs.values() and isinstance(new, DeclaredWorker | DeclaredJob):
            entries[kind, name] = replace(entries[kind, name], singleton=new.singleton)
    return entries


def with_old_access(stored: Entries, file: Entries) -> Entries:
    """Return the file's entries, but take no access away.

    A deploy ends with these if the registry refuses the exact file.
    """
    entries = dict(file)
    for (kind, name), old in stored.items():
        if kind == "identities" and (kind, name) in file:
            entries[kind, name] = _with_old_grants(old, file[kind, name])
        elif kind not in NAMED_KINDS:  # It is not a service, a worker or a job.
            entries[kind, name] = old
    return entries


def unenforced(entries: Entries) -> Entries:
    """Return entries that leave the enforcement of mutual TLS as it is.

    Every stage but the last uses these, because an old version may not support mutual TLS.
    """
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
    """Return an identity with the union of its old and its new grants."""
    if not (isinstance(old, Grants) and isinstance(new, Grants)):
        return new

    merged_grants = dict[str, Any]()
    for key, names in asdict(new).items():
        if isinstance(getattr(new, key), tuple):
            merged_grants[key] = tuple(sorted({*names, *getattr(old, key)}))
    return replace(old, viewer=old.viewer or new.viewer, **merged_grants)
