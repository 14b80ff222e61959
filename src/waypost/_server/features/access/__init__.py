"""Identities, the security mode, and the logins of the console and of workloads.

This package changes who has access. ``registry.auth`` enforces the result on every request.
"""
