"""Health checks that the registry runs itself.

Start with ``runner``, which schedules probes and handles their results. ``assignment`` decides
which node runs a check. ``schedule`` computes probe times and applies the failure thresholds.
``probe`` runs a single probe using ``http_probe``, ``grpc_probe`` or ``script_probe``. ``alias``
mirrors the health of another instance.
"""
