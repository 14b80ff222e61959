"""The ``waypost up`` command, which runs a whole application on one machine.

1. ``plan`` chooses the programs, and finds the mistakes in their file before anything starts.
2. ``command`` enters a ``workspace``, which leaves nothing behind even after a kill. It creates the
   ``replicas``, each of which forks its process in advance, and then starts the ``registry``.
3. It lets each replica run ``waypost run --file`` once its prerequisites are ready, and finally
   stops the replicas in the reverse order.

A program's *prerequisites* are the programs that must be ready, or have succeeded, before it
starts. A *left-out* program is one that ``--without`` names, and that the user runs in a second
terminal. The *foreground* is the command after ``--``.
"""
