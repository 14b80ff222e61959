"""Runs one program for ``waypost run``, and keeps it registered until it has ended.

The ``waypost run`` process is the *wrapper*. It forks the *supervisor*, which starts the program,
and stops it if the wrapper is killed. ``run_program`` in ``process`` takes an ``invocation`` from
its start to its end:

1. With ``--file``, ``from_file`` first reads the program's table. For a deployed program,
   ``standing`` asks the registry whether it may run, and keeps asking. A scheduled run then waits
   for its ``dependencies``.
2. ``launch`` prepares the program's variables, and opens the ports of its upstreams.
3. ``supervisor`` starts the program, and ``child`` controls it through the supervisor. ``windows``
   takes the place of both on Windows.
4. For a service, ``provider`` runs the ``_client.lifecycle`` that registers the instance, and stops
   the program after the drain. ``program_server`` follows the address that ``address_finder``
   finds, and ``model_server`` reads the load for ``--load-from``. ``mtls`` puts the inbound proxy
   in front, and ``local_checks`` then runs the health checks.
5. For a worker or a job, ``runs`` reports the start and the end of each run. A ``singleton``
   first waits for its lock, and a scheduled one checks the ``claims`` of the other machines if
   its ``trigger`` is the timer.
6. ``memory_limit`` explains the end of a program that its unit's limit has killed.

``waypost register`` uses only ``provider``, for a fixed address. ``one_off`` runs a command of
``waypost exec`` after step 2, in place of the program. ``locked`` runs a singleton or the command
of ``waypost lock``, whose supervisor waits for the lock and then enforces its ``deadlines``.

Any time that passes before the program starts prolongs every restart, so the modules of the later
steps are imported after the fork. They must not wait for a rare event such as the drain, because an
upgrade may have replaced their files by then.
"""
