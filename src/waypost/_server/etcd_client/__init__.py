"""A client for the parts of the etcd v3 API that the etcd engine uses.

``rpc`` encodes a request. ``client`` adds the token and sends it through ``channels``, which keeps
a gRPC connection to each endpoint. If the endpoint does not respond, the next one becomes current,
and the client repeats the request there if it is idempotent.
"""
