"""Identities, credentials, certificates, and the connection strings that carry them.

The users' glossary explains identities, grants, tokens and holders. A *principal* is a request's
sender, as the node has authenticated it. A *workload* is an identity that logs in with a JSON Web
Token (JWT) under a trust rule, and gets a short-lived token that it must renew.

A client parses its ``connection_string``, checks the node's certificate with ``verify_node``, and
sends its token. The node looks up the token's hash, and matches each request against the grants in
``identities``. A workload first obtains its token through one of the ``trust_rules``. Calls between
services use certificates instead of tokens (see ``mutual_tls``).
"""
