"""Identities, the security mode, and the logins of the console and of workloads.

This package changes who has access. ``registry.auth`` enforces the result on every request.

``workload_logins`` exchanges a JWT, which ``issuers`` verifies, for a short-lived token. Replicas
share that token, so the log grows with the number of subjects and not of logins.
"""
