"""Registers instances and keeps them registered.

``registration`` is the handle that a program gets, and ``session`` performs its operations.
``desired_state`` holds a ``desired_instance`` for each registration, and computes without I/O the
commands that ``command_sender`` sends. ``attachment`` ties the session to a connection, and
``verification`` warns about an instance that the registry cannot reach.
"""
