"""Health checks that the registry runs itself.

Reading order: ``runner`` decides when to probe and what follows from the result.  ``assignment``
says which node runs a check, and ``schedule`` when the next probe starts and how many failures
count.  ``probe`` runs one probe, with the help of ``http_probe``, ``grpc_probe`` and
``script_probe``.  ``alias`` copies the health of another instance.
"""
