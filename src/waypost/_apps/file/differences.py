"""Show the differences between a configuration and the registry, as text or as JSON."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from waypost._apps.file.entries import line_text, table_of
from waypost._apps.file.tables import values_of
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationResult
from waypost._base.protocol.native.declarations import Entry, EntryChange, key_text

_SIGNS: Final = {"add": "+", "change": "~", "take": "~", "remove": "-", "stale": "?", "keep": "="}

# The summary's words for each action, before and after it is done.
_VERBS: Final = {
    "add": ("to add", "added"),
    "change": ("to change", "changed"),
    "take": ("to take over", "taken over"),
    "remove": ("to remove", "removed"),
}

# The further effect of removing an entry, by its kind.
_LOSSES: Final = {
    "identities": "revokes its tokens and deregisters its instances",
    "trust": "ends the tokens, instances and locks of its workloads",
}


def as_json(wanted: Apply, result: ConfigurationResult) -> list[dict[str, object]]:
    """Describe each entry that differs, with its old and new table."""
    old_entries = result.stored.entries()
    new_entries = wanted.entries()

    return [
        {
            "action": change.action,
            "kind": change.kind,
            "name": change.name,
            "old": _values(old_entries.get(change.key)),
            "new": _values(new_entries.get(change.key)),
            "other_source": change.owner.name if change.owner else None,
        }
        for change in result.changes
        if change.action != "keep"
    ]


def as_lines(wanted: Apply, result: ConfigurationResult, *, is_done: bool) -> Iterator[str]:
    """Describe each entry that differs or has another source, and then count the changes."""
    old_entries = result.stored.entries()
    new_entries = wanted.entries()

    for change in result.changes:
        if change.action == "keep" and change.owner is None:
            continue

        heading = f"{_SIGNS[change.action]} [{key_text(change.key)}]"
        note = _note(change, wanted.namespace)
        yield f"{heading}  # {note}" if note else heading

        if change.action in ("add", "change", "remove"):
            old = old_entries.get(change.key)
            new = new_entries.get(change.key)
            yield from _changed_lines(change, old, new)

    yield _summary(wanted, result, is_done=is_done)


def _note(change: EntryChange, namespace: str) -> str:
    """Return the comment for an entry's heading, or ""."""
    if change.action == "remove":
        return _LOSSES.get(change.kind, "")
    if change.action == "stale":
        return _stale_note(change, namespace)

    owner = change.owner
    if owner is not None:
        relation = "belongs to" if change.action == "keep" else "taken over from"
        return f"{relation} {owner.name!r}, applied by {owner.identity or 'anyone'}"

    return "only its source changes" if change.action == "take" else ""


def _stale_note(change: EntryChange, namespace: str) -> str:
    """Explain how to remove an entry that the files no longer have."""
    owner = change.owner
    if owner is None:
        return "no longer in the files; --prune removes it"

    if owner.namespace != namespace:
        option = f"--namespace {owner.namespace or '/'}"
        return f"not in the files, but --prune removes it only with {option}"

    return f"not in the files, but only {owner.identity} or an admin can prune it"


def _changed_lines(change: EntryChange, old: Entry | None, new: Entry | None) -> Iterator[str]:
    """Yield the old and the new line of each value that differs."""
    old_lines = _lines(old)
    new_lines = _lines(new)

    for key in old_lines | new_lines:
        if old_lines.get(key) == new_lines.get(key):
            continue
        if key in old_lines:
            yield f"-     {old_lines[key]}"
        if key in new_lines:
            yield f"+     {new_lines[key]}"

    # The lines show only the name of the variable that holds a webhook's secret URL. If an entry
    # has changed although all of its lines are equal, the change is therefore in such a URL.
    if change.action == "change" and old_lines == new_lines:
        yield "~     # The URL in a webhook's environment variable has changed."


def _summary(wanted: Apply, result: ConfigurationResult, *, is_done: bool) -> str:
    counts = Counter[str](change.action for change in result.changes)

    parts = list[str]()
    for action, (planned, done) in _VERBS.items():
        if counts[action]:
            verb = done if is_done else planned
            parts.append(f"{counts[action]} {verb}")

    changes = ", ".join(parts) or "No changes"
    unchanged = "1 entry is" if counts["keep"] == 1 else f"{counts['keep']} entries are"
    scope = f" in the namespace {wanted.namespace}" if wanted.namespace else ""
    return f"{changes}. {unchanged} unchanged. The source is {wanted.source!r}{scope}."


def _values(entry: Entry | None) -> dict[str, Any] | None:
    return None if entry is None else values_of(table_of(entry))


def _lines(entry: Entry | None) -> dict[tuple[str, ...], str]:
    """Return one line for each value of an entry, including those of its inner tables."""
    values = _values(entry) or {}

    flat_values = dict[tuple[str, ...], object]()
    for key, value in values.items():
        is_table = hasattr(value, "items")
        if is_table and value:
            for inner_key, inner_value in value.items():
                flat_values[key, inner_key] = inner_value
        else:
            flat_values[(key,)] = value

    return {key: line_text(key, value) for key, value in flat_values.items()}
