"""Prometheus HTTP service discovery (``http_sd``)."""
