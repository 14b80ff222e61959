"""The machine's side of ``waypost exec`` and ``waypost logs``, which work on deployed programs.

The user's command and a process on each machine talk over a ``channel``. That process lists its
programs with ``inventory``. It then reads the journal with ``log_reader``, or starts a
``one_off_unit``, in which ``one_off_process`` runs the user's command.
"""
