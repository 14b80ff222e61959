"""Authentication, authorization and the limits of clients.

1. Every API passes its client's token to ``connections``, which finds the principal and its limits.
2. ``principals`` authorizes each command with ``catalog/access/permissions.py``, and offers the
   write in the identity's name. For reads, a filtered view hides what the principal may not see.
3. Revocations and quotas are checked again when the entry is applied, so the order of the log
   decides between concurrent requests.

The security mode is "open" (grants are not checked), "mixed" (tokens are optional, but the grants
of a token are checked) or "enforced" (every client is checked). The last two modes make a registry
secured. A ``Usage`` holds the counters of one account (see ``limits``).
"""
