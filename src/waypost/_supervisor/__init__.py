"""Runs one program as a child of ``waypost run``, and follows it until it has ended.

``supervisor`` forks the process that starts the program, and ``child`` controls the program through
it. ``windows`` takes the place of both on Windows.

For a service, ``program_server`` keeps track of the program's address, which ``address_finder``
chooses among those from ``program_ports``. ``scan_schedule`` says when to look again. ``load``
reads the queue of a model server for ``model_server``. ``mtls``, ``mtls_addresses``,
``mtls_thread`` and ``local_checks`` put the inbound proxy in front.

For a worker or a job, ``records`` reports the start and the end to the registry, and ``job_times``
knows when a job should have ended. ``standing`` stops a deployed program that a later deploy has
superseded, or whose machine is a copy. It also reports the mounts that the program has lost.
"""
