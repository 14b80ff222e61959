"""Keeps a server registered from inside: what the hooks for all servers share.

``server_registration`` is the life of the instance.  It finds its port by ``own_address``, shares
the instance with other ``workers``, and reports what a ``load_meter`` measures.  ``stop_signal``
holds back the server's shutdown until it is drained.
"""
