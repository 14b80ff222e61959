"""Releases an application on machines with systemd, which runs the programs.

``waypost deploy`` starts one process of itself on each machine, and calls that process's
``Machine`` through ``connection``. Only these processes use the release folder, systemd and the
registry. ``messages`` has the values that they exchange.

On the user's side, ``coordinator`` has the course of a whole deploy. ``fleet`` locks and surveys
the machines, and ``record`` reads the application's history. ``plan`` turns both into one step for
each program, and ``schedule`` decides when it begins. ``release`` performs a step, which
``record_writer`` records and ``reporting`` shows. ``trials`` watches the new versions,
``health_checks`` the accepted ones, and ``withdrawal`` ends a deploy that has failed.

On a machine, ``survey`` reads and checks the release folder, and ``manifests`` notices when its
files change. ``installation`` manages the ``units`` through ``systemctl`` and ``systemd_host``.
It uses ``unit_files``, ``conflicts``, ``replica_settings``, ``unit_stopper`` and ``leftovers``.
``state`` has the machine's other files, and ``locks`` keeps deploys apart. ``registry`` applies the
file in the stages of ``stages``, and waits for the ``enforcement`` of mutual TLS. It judges
new versions through ``rollouts`` and ``verdicts``.
"""
