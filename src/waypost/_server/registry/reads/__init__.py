"""The lookups and watches behind the ``views``.

A lookup gets its response from ``response_cache``, and ``offers`` decides which instances it lists.

For a watch, an API implements ``watcher.Reader``. ``watches`` first sends it a *snapshot* with all
instances, or *replays* what it has missed. It then sends a *change batch* with the changes of each
log entry, and now and then a *bookmark*, which says that nothing has changed up to a revision. A
drain waits in ``drains`` until the watchers have applied its change.

A function that returns ``Steps`` is a generator that yields wherever its work may be paused.
"""
