"""Describe a log entry that the state machine could not apply, and the writes that it contains.

An operator passes names from the description to ``serve --shut-out``, to keep such writes away. A
description has only those names, and never a token, a key's value or metadata.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    Register,
    RegisterChecked,
    decode_batch,
)
from waypost.errors import CorruptData

# The maximum number of commands or writes in a message, which must fit on a log line with a
# traceback.
_LISTED_MAX: Final = 5


class FailedEntry(CorruptData):
    """A bug interrupted the entry at ``index``, so the catalog must not be used any more."""

    def __init__(self, index: int, writes: Sequence[Sequence[Command]], error: Exception) -> None:
        described = _short_list(map(_describe, writes))
        super().__init__(
            f"Log entry {index} could not be applied, because {described} raised "
            f"{type(error).__name__}. This is a bug. Follow "
            "docs/reference/runbook.md#recover-from-a-failed-log-entry."
        )
        self.index = index
        self.names = {name for write in writes for name in names_of(write)}


def names_of(write: Sequence[Command]) -> set[str]:
    """Return the identity, the address and the commands of a write.

    Each command is named both by its type and with its subject: "Register" and "Register:billing".
    """
    names = set[str]()
    for command in write:
        if isinstance(command, ActFor):
            names |= {command.name, command.address}
        else:
            names |= {type(command).__name__, _label(command)}
    return names - {""}


def describe_loss(payloads: Iterable[bytes | memoryview]) -> list[str]:
    """Return a line for each kind of write in the entries that a recovery discards."""
    counts = Counter[str]()
    for payload in payloads:
        counts.update(map(_describe, decode_batch(payload).parts))
    return [f"A recovery discards {count} x {text}." for text, count in counts.items()]


def _describe(write: Sequence[Command]) -> str:
    author = "a node or an unauthenticated client"
    first = write[0] if write else None
    if isinstance(first, ActFor):
        author = f"{first.name} at {first.address}" if first.address else first.name
        write = write[1:]
    return f"{_short_list(map(_label, write))} by {author}"


def _label(command: Command) -> str:
    """Return the type of a command, with its subject if it has one, as in "Register:billing"."""
    kind = type(command).__name__
    inner = command.register if isinstance(command, RegisterChecked) else command
    named = inner.instance if isinstance(inner, Register) else inner

    for field in ("service", "key", "name", "source"):
        if subject := getattr(named, field, ""):
            return f"{kind}:{subject}"
    return kind


def _short_list(texts: Iterable[str]) -> str:
    unique = list(dict.fromkeys(texts))
    more = len(unique) - _LISTED_MAX
    listed = ", ".join(unique[:_LISTED_MAX])
    return f"{listed} and {more} more" if more > 0 else listed
