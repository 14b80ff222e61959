"""The programs and processes of ``waypost up``, which runs a whole application on one machine.

1. ``plan`` chooses the programs, and finds the mistakes in their file before anything starts.
2. The command enters a ``workspace``, which leaves nothing behind even after a kill.
3. Each of the ``replicas`` runs ``waypost run --file`` once its prerequisites are ready, if
   possible in a ``standby`` that was forked in advance. ``program_output`` reads what it prints.
4. ``foreground`` runs the command after ``--``, if there is one.

A program's *prerequisites* are the programs that must be ready, or have succeeded, before it
starts. A *left-out* program is one that ``--without`` names, and that the user runs in a second
terminal.
"""
