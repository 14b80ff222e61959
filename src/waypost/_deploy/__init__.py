"""Releases an application on machines with systemd, which runs the programs.

``waypost deploy`` starts one process of itself on each machine, and calls that process's
``Machine`` through ``connection``. Only these processes use the release folder, systemd and the
registry. ``messages`` has the values that they exchange.

On the user's side, ``coordinator`` has the course of a whole deploy. ``fleet`` locks and surveys
the machines, and ``record`` reads the application's history. ``plan`` turns both into one step for
each program, whose versions ``versioning`` names, and ``schedule`` decides when a step begins.
``release`` performs it, ``reporting`` shows it, and ``record_writer`` records it with
``placements`` and ``record_limits``. ``trials`` watches the new versions, ``health_checks`` the
accepted ones, and ``withdrawal`` ends a deploy that has failed.

``adoption`` and ``migration`` take over an application that has no record yet, because an early
build has deployed it.

On a machine, ``survey`` reads and checks the release folder, and ``manifests`` notices when its
files change. ``installation`` manages the ``units`` through ``systemctl`` and ``systemd_host``,
divided into ``trial_units``, ``accepted_programs`` and ``leftovers``. These use ``unit_files``,
``conflicts``, ``replica_settings`` and ``unit_stopper``. ``state`` has the machine's other files,
and ``locks`` keeps deploys apart. After the ``registry_checks``, ``registry`` applies the file in
the stages of ``stages`` through ``entry_client``, and waits for the ``enforcement`` of mutual TLS.
It judges new versions through ``rollouts`` and ``verdicts``.
"""
