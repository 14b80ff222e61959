"""Logins, and the operations that change who has access. ``registry.auth`` enforces the result.

A workload logs in with a JWT, and receives a short-lived token:

1. ``WorkloadLogins.log_in`` in ``workload_logins`` receives the JWT.
2. ``TrustedIssuers.verify`` in ``trusted_issuers`` finds the trust rule that accepts it. The
   signature is checked with the issuer's keys, which ``issuer_keys`` fetches and caches.
3. ``log_in`` derives the token, and writes its hash to the log unless the catalog has it. Replicas
   share the token, so the log grows with the number of subjects and not of logins.

A person logs in to the console with a token, and receives a signed cookie (``console_logins``).

An admin changes identities, tokens and trust rules through ``identities``, which first asks
``in_use`` whether the change would cut off a client. ``refused_logins`` reports expired
credentials, and ``securing`` keeps a new node closed until the registry requires authentication.

A trust rule extracts a name from a JWT's claims, and the workload gets the identity ``name@rule``.
Several subjects (the claim ``sub``) can share a name, and several rules the source of their keys.
"""
