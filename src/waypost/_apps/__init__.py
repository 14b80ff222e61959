"""Runs applications, on a laptop or under systemd. It uses the registry only as a client.

- ``file`` reads ``services.toml``.
- ``run`` starts one program for ``waypost run``, and reports its end.
- ``proxy`` gives a program in any language its calls by name, and its mutual TLS.
- ``up`` has the replicas of a whole application on one machine.
- ``deploy`` releases an application on machines with systemd.
- ``gateway_log`` counts the calls in the access log of a gateway, such as nginx.
"""
