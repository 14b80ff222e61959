"""The catalog: the deterministic state machine that every node feeds the same log.

Each layer imports only the layers listed before it:

- ``tables``: one module per table, with its rows and indexes
- ``state``: ``Catalog``, which holds the tables and the methods that read them
- the command handlers: ``ownership``, ``lock_sessions``, ``checks``, ``nodes``, ``instances``,
  ``leases``, ``identities``, ``trust``, ``draft``, ``events`` and ``transactions``
- ``apply``: ``apply_entry``, which dispatches each command of a log entry to its handler

They use ``rows`` (records as bytes), ``eviction`` (the eviction rate limit), ``deduplication``
(repeated writes) and ``history`` (recent changes). ``snapshot_format`` encodes the whole catalog.

Always true: the same entries give the same state, the same outcomes and the same bytes, in every
process.  Nothing here reads a clock, draws a number, iterates a set or asks for a hash.
"""
