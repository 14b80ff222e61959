"""The catalog, a deterministic state machine to which every node applies the same log.

``state`` defines ``Catalog``, which holds the ``tables`` and reads them. Only ``apply.apply_entry``
changes it. A log entry is a batch of writes, each of which is a list of commands. A command's
``Outcome`` is a number, bytes or a refusal. A registration takes these steps:

1. ``apply`` advances the time, and ``deduplication`` skips the write if it is a retry.
2. If the write names an identity, ``quotas`` checks that the instance fits, and notes that identity
   as its owner.
3. ``apply.COMMANDS`` selects the handler, here ``register`` in ``instances/registrations.py``.
4. The handler stores the record in ``tables/services.py``, encoded as a *row* (see ``rows``).
5. ``apply`` adds the change to the ``history``, and returns it in an ``Applied``, from which the
   node responds to the client and notifies the watchers.

The other handlers are in ``instances``, ``routing``, ``configuration``, ``access``, ``keys`` and
``transactions``. ``eviction`` decides when a suspect instance is given up, and ``snapshot_format``
encodes the whole catalog.

*Cluster time* is the highest timestamp of the applied entries. All times here are cluster time,
unless their name or docstring says that they come from a wall clock.

Invariant: the same entries produce the same state, outcomes and snapshot bytes in every process.
Code in this package must therefore never read a clock, generate random numbers, iterate over a set
or call ``hash``.

Strings that end up in a record's ``why`` field are replicated state and must not be reworded.
Refusal messages are informational and may change between releases.
"""
