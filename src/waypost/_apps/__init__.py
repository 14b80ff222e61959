"""Runs applications, on a laptop or under systemd. It uses the registry only as a client.

The commands in ``_cli`` parse the options and format the output, and these packages do the work:

- ``file`` reads ``services.toml``.
- ``run`` starts one program, keeps it registered, and stops it.
- ``proxy`` gives a program in any language its calls by name, and its mutual TLS.
- ``up`` starts and stops a whole application on one machine.
- ``deploy`` releases an application on machines with systemd, and installs a node there.
- ``gateway_log`` counts the calls in the access log of a gateway, such as nginx.
"""
