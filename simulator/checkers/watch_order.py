"""Check that a watch reports every change exactly once and in order."""

from collections.abc import Hashable, Sequence

import msgspec

from simulator.checkers.operations import OK, Index, Verdict


class WatchEvent[E: Hashable](msgspec.Struct, frozen=True, array_like=True):
    """One change, as recorded in the log or reported by a watch."""

    index: Index
    key: str
    content: E
    instance: str = ""


class WatchHistory[E: Hashable](msgspec.Struct, frozen=True):
    """The events that a watch reported after one snapshot or revision.

    A resync with a new snapshot starts a new history.
    """

    client: str
    key: str
    """The watched service, or an empty string for all services."""
    since: Index
    """The revision of the watch's initial snapshot. The watch reports only later changes."""
    events: tuple[WatchEvent[E], ...]
    upto: Index
    """The highest index up to which the watch reported that it was complete."""
    is_coalesced: bool = False
    """True if the watch was catching up and received only the last change of each instance."""


def check_watch[E: Hashable](log: Sequence[WatchEvent[E]], watched: WatchHistory[E]) -> Verdict:
    """Check one watch against the ordered log of all applied changes."""
    due = [
        event
        for event in log
        if watched.since < event.index <= watched.upto and watched.key in ("", event.key)
    ]
    if watched.is_coalesced:
        last = {(event.key, event.instance): event for event in due}
        due = [event for event in due if last[event.key, event.instance] is event]
    for number, (reported, expected) in enumerate(zip(watched.events, due, strict=False)):
        if reported != expected:
            return _wrong(watched, number, reported, expected, due)
    if len(watched.events) > len(due):
        return _wrong(watched, len(due), watched.events[len(due)], None, due)
    if len(watched.events) < len(due):
        missing = due[len(watched.events)]
        return _violation(
            watched, f"was marked complete up to {watched.upto}, but never reported {missing}"
        )
    return OK


def _wrong[E: Hashable](
    watched: WatchHistory[E],
    number: int,
    reported: WatchEvent[E],
    expected: WatchEvent[E] | None,
    due: list[WatchEvent[E]],
) -> Verdict:
    before = watched.events[:number]
    if reported in before:
        problem = f"reported {reported} twice"
    elif reported.index <= watched.since:
        problem = f"reported {reported}, which its snapshot or cursor covers"
    elif reported not in due:
        problem = f"reported {reported}, which is not in the log"
    elif expected is not None and expected in watched.events:
        problem = f"reported {reported} before {expected}"
    else:
        problem = f"reported {reported}, but never {expected}"
    return _violation(watched, problem)


def _violation[E: Hashable](watched: WatchHistory[E], problem: str) -> Verdict:
    whole = f"{watched.key or 'all services'} from revision {watched.since}"
    return Verdict("violation", f"The watch of {whole} by {watched.client} {problem}.")
