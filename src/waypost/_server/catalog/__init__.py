"""The catalog: the deterministic state machine that every node feeds the same log.

``state`` has the ``Catalog``: its tables, and the function that carries out each command.  Every
other module is one part of it, and uses only those above it:

- ``service_records``, ``sessions``, ``keys``: instances, who registered them, and Consul's keys
- ``lock_sessions``: who may hold a key
- ``checks``, ``nodes``: what is known of an instance beyond its provider's word
- ``instance_commands``: how instances are registered and removed
- ``leases``: how sessions begin and end, and what a lost one does to its instances
- ``draft``, ``events``, ``transactions``: operations on keys, and on everything together

Beside them stand ``rows`` (records as bytes), ``eviction`` (how many instances a service may lose
at once), ``origins`` (which writes are repeated), ``history`` (the latest changes), ``queries``
(which instances a consumer gets) and ``snapshot_format`` (the whole catalog as bytes).

Always true: the same entries give the same state, the same outcomes and the same bytes, in every
process.  Nothing here reads a clock, draws a number, iterates a set or asks for a hash.
"""
