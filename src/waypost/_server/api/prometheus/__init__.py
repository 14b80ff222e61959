"""Prometheus HTTP service discovery (``http_sd``), an API on the port of ``http_server``."""
