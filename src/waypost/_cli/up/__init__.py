"""The ``waypost up`` command, which runs a whole application on one machine.

``selection`` chooses the programs, and ``plan`` checks them. ``registry`` runs the node, and
``replicas`` runs ``waypost run --file`` for each copy of a program. ``workspace`` ensures that
nothing is left over.
``standby`` forks those processes in advance, and ``program_output`` reads their output.
"""
