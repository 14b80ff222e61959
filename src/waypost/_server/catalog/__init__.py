"""The catalog, a deterministic state machine to which every node applies the same log.

Each layer imports only the layers listed before it:

- ``tables``: one module per table, with its rows and indexes
- ``state``: ``Catalog``, which holds the tables and the methods that read them
- the command handlers: ``ownership``, ``lock_sessions``, ``checks``, ``nodes``, ``instances``,
  ``leases``, ``identities``, ``tokens``, ``workloads``, ``token_expiry``, ``configure``, ``trust``,
  ``draft``, ``events`` and ``transactions``
- ``apply``: ``apply_entry``, which dispatches each command of a log entry to its handler

These layers use ``rows`` (encoded records), ``eviction`` (the table of evictions),
``deduplication`` (retried writes) and ``history`` (recent changes). ``snapshot_format`` encodes the
whole catalog, with the help of ``snapshot_frames``, ``snapshot_writer`` and ``snapshot_loader``.

The handlers of checks use ``check_states``, ``check_effects`` and ``confirmations``, and those of
instances use ``incarnations``. ``deduplication`` uses ``write_windows``, ``bulk_outcomes`` and
``client_fairness``.

``permissions`` authorizes commands, and ``request_permissions`` authorizes native requests. They
use ``service_access`` and ``session_ids``, and ``denials`` builds their errors.

Invariant: the same entries produce the same state, outcomes and snapshot bytes in every process.
Code in this package must therefore never read a clock, generate random numbers, iterate over a set
or call ``hash``.

Strings that end up in a record's ``why`` field are replicated state and must not be reworded.
Refusal messages are informational and may change between releases.
"""
