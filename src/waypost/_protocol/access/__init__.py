"""Identities, credentials, certificates, and the connection strings that carry them."""
