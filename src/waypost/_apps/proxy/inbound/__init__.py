"""The inbound proxy, which ends mutual TLS in front of a program and copies bytes to it.

It needs two things from the registry: a certificate, and the service's admission. If the admission
is not enforced, every other caller is admitted too. A certificate whose stamp differs from the
admission's counts as revoked. An *open path* is one that anyone may request with GET, even while
mutual TLS is enforced.

1. ``server`` accepts a connection.
2. ``caller`` reads its first bytes, and completes the TLS handshake if they begin one.
3. ``admission`` decides whether the caller may connect, and reports it to the registry.
4. ``entrance`` joins the caller to the ``program``, or refuses it in its own protocol.

See ``design/mtls.md``.
"""
