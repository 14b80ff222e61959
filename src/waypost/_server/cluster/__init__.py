"""Cluster bootstrap, membership changes, backups and recovery.

``startup`` builds a node with its engine and its peers. ``membership`` changes the members or the
engine, for which ``epoch_changes`` proposes the next epoch (see ``design/epochs.md``). While a
member is unreachable, ``member_search`` looks for it, and ``second_registry`` keeps a replacement
with an empty disk from serving a registry of its own.

A learner fetches the committed log and serves clients, but no epoch lists it. ``peer_health``
introduces the learners to each other, ``learners`` decides which ones a node advertises, and
``client_rebalance`` moves clients to them.
"""
