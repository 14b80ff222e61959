"""The inbound proxy, which ends mutual TLS in front of a program and copies bytes to it.

``server`` has the listener and the certificate, and ``admission`` knows who may call. ``caller``
reads the start of a connection with ``first_bytes``, and passes TLS on to ``tls_caller``. Both use
``entrance``, which connects a caller to the ``program``, or explains a refusal with ``refusals``.
``peers`` remembers the recent callers. See ``design/mtls.md``.
"""
