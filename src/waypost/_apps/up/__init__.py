"""The programs and processes of ``waypost up``, which runs a whole application on one machine.

1. ``plan`` chooses the programs, and finds the mistakes in their file before anything starts.
2. The command enters a ``workspace``, which leaves nothing behind even after a kill.
3. ``application`` starts each of the ``replicas`` once its prerequisites are ready. A replica runs
   ``waypost run --file``, if possible in a ``standby`` that was forked in advance.
   ``program_output`` reads what it prints.
4. ``foreground`` runs the command after ``--``, if there is one.
5. ``application`` stops each replica once its callers have exited.

A program's *prerequisites* are the programs that must be ready, or have succeeded, before it
starts. The user can leave a program out with ``--without``, and run it in a second terminal.
"""
