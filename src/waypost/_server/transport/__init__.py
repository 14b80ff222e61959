"""Network transport for a node: the native port, TLS listeners, and connections between members."""
