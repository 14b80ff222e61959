"""The ``waypost deploy`` command. systemd runs the programs, and this package only switches them.

The command starts one process of itself on each machine, and calls that process's ``Machine``
through ``connection``. Only these processes use the release folder, systemd and the registry.

On the user's side, ``plan`` turns the machines' surveys into steps, and ``release`` performs them.
On a machine, ``survey`` reads and checks the release, ``installation`` manages the ``units``, and
``registry`` applies the file in the stages of ``stages``.
"""
