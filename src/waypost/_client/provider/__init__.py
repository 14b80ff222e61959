"""Registers instances and keeps them registered.

A client keeps the desired state of its instances, and a command is due for each one whose state the
registry has not acknowledged. An ATTACH request attaches the client's session on the current
connection. Traffic on that connection then renews the lease.

``Registry.register`` takes this path:

1. ``registration`` validates the arguments, and waits for a connection.
2. ``session`` adds the instance to the ``desired_state``, with the default host and id from
   ``own_host``. A command is now due.
3. ``command_sender`` attaches the session if necessary, and passes the command to the client's
   ``WriteSender``. The outcome acknowledges the instance, which ends ``ClientSession.settle``.
4. The program gets a ``Registration``. An update or a deregistration makes another command due.

After a reconnect, the response to ATTACH lists the instances that the registry has. The commands of
the missing ones are due again.
"""
