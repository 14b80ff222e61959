"""Registers instances and keeps them registered.

``session`` sends the commands that ``desired_state`` computes without I/O. ``registration`` is the
handle that a program gets. ``attachment`` ties the session to a connection, and ``verification``
warns about an instance that the registry cannot reach.
"""
