"""Identities, logins and the issuers of workload tokens."""
