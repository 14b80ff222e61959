"""Releases an application on machines with systemd, which runs the programs.

``waypost deploy`` starts one process of itself on each machine, and calls that process's
``Machine`` through ``connection``. Only these processes use the release folder, systemd and the
registry. ``messages`` has the values that they exchange.

On the user's side, ``coordinator`` has the course of a whole deploy. ``plan`` turns the machines'
surveys into one step for each program, ``release`` performs a step, and ``reporting`` describes it.

On a machine, ``survey`` reads and checks the release folder. ``installation`` manages the ``units``
through ``systemctl`` and ``systemd_host``. ``registry`` applies the file in the stages of
``stages``, and waits for the ``enforcement`` of mutual TLS.
"""
