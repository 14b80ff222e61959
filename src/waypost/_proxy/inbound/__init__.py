"""The inbound proxy, which ends mutual TLS in front of a program and copies bytes to it.

``server`` has the listener and the certificate, and ``admission`` knows who may call. ``caller``
decides about one connection, and ``refusals`` explains a decision. See ``design/mtls.md``.
"""
