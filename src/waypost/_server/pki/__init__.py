"""The secrets, keys and certificates that authenticate nodes, operators and TLS clients.

Every node derives the same signing keys from the ``cluster_secret``. ``NodeKeys`` (``node_keys``)
stores the secret with the node's own private key, and builds the TLS contexts of the native port.
Peers accept each other if the same secret has signed their certificates.

The ports for third-party clients present the ``server_certificate`` instead. Whoever has the secret
can also create an ``operator_token``.
"""
