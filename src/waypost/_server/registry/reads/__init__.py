"""The lookups and watches behind the ``views``.

A lookup gets its response from ``response_cache``, and ``offers`` decides which instances it lists.

For a watch, an API implements ``watcher.Reader``, as ``api/native/watches.py`` does, and passes it
to ``begin_watch`` of its view. ``watches`` first sends it a snapshot with all instances, or replays
what it has missed. For each later log entry, ``registry/observers.py`` calls ``Watches.publish``,
which sends the entry's changes as one batch. Now and then, as in Kubernetes, a bookmark says that
nothing has changed up to a revision. A drain waits in ``drains`` until the watchers have applied
its change.

A function that returns ``Steps`` is a generator that yields wherever its work may be paused.
"""
