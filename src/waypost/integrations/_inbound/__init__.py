"""Shared code for the hooks that register a server from within its own process.

``server_registration`` manages the lifecycle of the instance. It finds the port with
``own_address``, shares the instance between processes with ``workers``, and reports the requests
measured by ``load_meter``. ``stop_signal`` delays the server's shutdown until the instance is
drained. ``startup`` warns if the registration is late.
"""
