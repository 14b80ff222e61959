"""Addresses, name lookups, TLS and HTTP, for the client, the proxy and the server."""
