"""Health checks, the sessions of agents, and tests of advertised addresses.

``operations`` adds checks and stores their results. ``runner`` schedules the probes and judges
their results. ``assignment`` decides
which node runs a check. ``schedule`` computes probe times and applies the failure thresholds.
``probe`` runs a single probe using ``http_probe``, ``grpc_probe`` or ``script_probe``. ``alias``
mirrors the health of another instance.
"""
