"""The write path, from admission to the applied log entry.

1. ``admission`` refuses a request while too many writes are pending.
2. ``queue`` takes the write with the receiver that gets its outcome.
3. On the leader, the write joins the open batch in ``replica``, which becomes one log entry. A
   follower sends it to the leader's queue through ``forwarding``.
4. Once the entry is committed, ``replica`` applies it and calls the receiver. For a coroutine, that
   is ``AwaitedWrites`` in ``timeouts``, which resolves a future.

A write's ``part`` is its encoded form. Its *origin* is a client id and a sequence number, by which
the catalog recognizes a retry. A ``Proposal`` is a batch of writes.

Invariant: The receiver of every write gets exactly one ``completed`` or ``failed`` call.
"""
