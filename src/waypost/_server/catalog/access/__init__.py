"""The commands about identities and trust, and the rules that authorize all commands and requests.

A node authorizes a write before it enters the log, with ``permissions`` and ``grants``. The write
records the identity's version (``generation``), and is refused when it is applied if the identity
has changed. A write that follows a revocation in the log thus never takes effect.

An admin creates ``identities``. A login under one of the ``trust_rules`` creates a workload named
``SUBJECT@RULE``, or adds a token to it (``workloads``). ``token_expiry`` ends the tokens of both
kinds. ``trust`` is about the nodes of the cluster instead of their clients.

The commands have the outcome 0 on success, unless their docstring says otherwise.
"""
