"""Identities, credentials, certificates, and the connection strings that carry them.

An *identity* is a named client, and its *grants* are its permissions. A *token* is a secret that
authenticates an identity. A *principal* is a request's sender, as the node has authenticated it. A
*holder* is a machine that has its own token for a program's identity, so that one machine's token
can be replaced without affecting the others. A *workload* is an identity that logs in with a JSON
Web Token (JWT) under a trust rule, and gets a short-lived token that it must renew. For mutual TLS,
a service's *admission* lists the identities that may call it, each with its *stamp*, a value that
the identity's certificates contain.

A client parses its ``connection_string``, checks the node's certificate with ``verify_node``, and
sends its token. The node looks up the token's hash, and matches each request against the grants in
``identities``. A workload first obtains its token through one of the ``trust_rules``.
"""
