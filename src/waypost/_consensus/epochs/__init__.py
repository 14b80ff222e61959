"""One node's copy of the log across all epochs, without I/O (see ``design/epochs.md``).

``member`` is the interface. To change the members, the leader checks the ``seal_conditions`` and
proposes a Seal. When ``local_log`` delivers that entry, ``handover`` stops the core, announces the
next epoch and starts it. A node that lacks earlier entries first fetches them through ``catch_up``,
as a learner does all the time. ``pending_requests`` carries the writes and reads across the change,
and every output leaves in a ``step``.

``known.started`` is the epoch that a node is in. ``known.coming`` is a newer one, which it can
start once it has all earlier entries.
"""
