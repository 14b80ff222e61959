"""Load balancing for ``urllib.request``, which has a patch but no public adapter."""
