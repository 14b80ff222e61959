"""Runs one program as a child of ``waypost run``, and follows it until it has ended.

The ``waypost run`` process is the *wrapper*. It forks the *supervisor*, which starts the program,
and stops it if the wrapper is killed. From a start to an end:

1. For a deployed program, ``standing`` asks the registry whether it may run, and keeps asking.
   A scheduled run then waits for its ``dependencies``.
2. ``supervisor`` starts the program, and ``child`` controls it through the supervisor. ``windows``
   takes the place of both on Windows.
3. For a service, ``program_server`` follows the address that ``address_finder`` finds, and is the
   server that ``_client.lifecycle`` registers. A hook may *state* that address in a message. A
   *scan* lists the listening sockets of all the program's processes, and needs no hook. ``mtls``
   puts the inbound proxy in front.
4. For a worker or a job, ``runs`` reports the start and the end of each run.
"""
