"""Runs one probe of a check: over TCP, HTTP or gRPC, or as a script.

Nodes, agents and the inbound proxy of ``waypost run`` decide when a probe is due. Each waits for a
turn from its ``pacer``, and calls ``Probes.probe`` in ``probe``. That asks the caller's dialer
(``dialing``) for an allowed address, connects, and sends the request that ``http_probe`` or
``grpc_probe`` has encoded. The same module reads the response into a ``ProbeResult``. A redirect
repeats these steps.

A busy process probes later, but its delay never fails a check (``probe_timeout``).
"""
