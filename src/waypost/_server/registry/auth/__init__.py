"""Authentication, authorization and connection limits.

Every API passes its client's token to ``connections``. ``principals`` attaches the identity to a
request, ``catalog/access/permissions.py`` authorizes each command, and a filtered view hides the data that
the principal may not read. Revocations and quotas are checked again when an entry is applied, so
the order of the log decides between concurrent requests.
"""
