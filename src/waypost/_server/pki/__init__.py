"""The secrets, keys and certificates that authenticate nodes, operators and TLS clients."""
