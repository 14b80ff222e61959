"""The part of ``waypost deploy`` that runs as root on each machine.

``Machine`` in ``machine`` has one method for each request:

1. ``survey`` reads and checks the release folder.
2. ``installation`` starts, accepts and removes the units, whose contents ``replica_settings``
   and ``search_paths`` choose. ``accepted_programs`` looks after the versions that stay.
3. On the lead, ``registry_client`` applies the file, and fetches the verdicts through ``rollouts``.

Each replica is a systemd unit. Each program also has a systemd target, which describes its accepted
version and lists the units that a boot starts. A unit that is neither accepted nor on trial is a
*leftover*, like that of a replaced version. Every unit's file has a *mark*, which names its
application, program and version.
"""
