"""Releases an application on machines with systemd, which runs the programs.

The folders are named after where their code runs:

- ``planning`` runs in the user's ``waypost deploy``. It decides, and touches no file or unit.
- ``on_machine`` runs as root, in a process that the command starts on each machine. Only that
  process uses the release folder, systemd and the registry.
- ``shipping`` has both sides of ``--from``, which copies and builds the release first.
- ``operate`` has both sides of ``waypost exec`` and ``waypost logs``.

``requests`` carries a deploy's calls from one side to the other.

The folders share the other modules beside this file. ``connection`` reaches a machine, ``greeting``
compares the two builds, and ``messages`` has the values of a deploy that travel there. ``units``,
``state`` and ``manifests`` describe the files on a machine, and ``systemctl``, ``systemd_host`` and
``needrestart`` change it.
"""
