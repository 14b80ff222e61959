"""Merge entries from another member's log into the local log.

"If an existing entry conflicts with a new one (same index but different terms), delete the existing
entry and all that follow it. Append any new entries not already in the log" (Raft, figure 2, steps
3 and 4 of AppendEntries). Entries are never removed merely because the other log is shorter, since
messages may be delayed or duplicated.
"""

from waypost._consensus.core.entry import Index, parse
from waypost._consensus.core.member_state import MemberState


def merge(state: MemberState, prev: Index, frames: tuple[bytes, ...]) -> Index:
    """Merge the frames that follow index ``prev`` and return the index of the last frame.

    The logs must match up to ``prev``. If the frames do not continue the log, this raises
    ``CorruptData`` or ``ProtocolViolation`` and leaves the log unchanged.
    """
    log = state.log
    last = prev + len(frames)
    first_new = prev + 1  # The frames that the log already has are skipped.
    if prev < log.last:
        first_new = _first_difference(state, prev + 1, frames)
    if first_new > last:
        return last

    entries = [parse(frame) for frame in frames[first_new - prev - 1 :]]
    assert first_new > state.commit, f"Committed entry {first_new} must not be replaced."
    replaced = first_new <= log.last
    log.put(entries)

    if replaced:
        state.journal.rewrite(first_new)
        state.write_repairs()
    return last


def _first_difference(state: MemberState, first: Index, frames: tuple[bytes, ...]) -> Index:
    """Return the index of the first frame that is missing from the local log or conflicts with it.

    ``first`` is the index of ``frames[0]``. If the log has every frame, the result is the index
    after the last frame. As a side effect, damaged local entries are replaced with the matching
    frames.
    """
    log = state.log
    # Skip committed entries, up to the first damaged one. They always match, and compaction may
    # already have removed them from the local log. See openraft issue 511.
    after_last = first + len(frames)
    last_skipped = min(state.commit, log.first_fault - 1)
    for index in range(max(first, last_skipped + 1), after_last):
        if index > log.last:
            return index

        frame = frames[index - first]
        if log.at(index).frame == frame:
            continue
        if index not in log.faulty:
            return index

        # The local entry is damaged. Repair it, unless the frame cannot be a copy of that entry.
        entry = parse(frame)
        if entry.index != index or not log.could_have_checksum(index, entry.chain):
            return index
        log.replace(entry)
        state.note_repaired(index)
        state.write_repairs()
    return after_last
