"""The two proxies, which serve programs in any language.

The ``outbound`` proxy balances a program's calls to other services, and ``server`` runs it on a
thread, which ``serving`` starts with a command's options. It is an adapter of ``_client.calls``, so
it has no rule for balancing or retries. The ``inbound`` proxy ends mutual TLS in front of a
program. The connections of both are those of ``_base.net``.

``forward`` joins a caller's HTTP stream to that of an instance, ``blame`` decides which side has
caused an early end, and ``errors`` has the responses that a proxy makes by itself.
"""
