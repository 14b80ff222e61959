"""Integrations with HTTP clients, web servers and other libraries, one module or package each.

A client library has an adapter for ``_client.calls``, and a server has a hook for
``_client.lifecycle``. A program either uses those in its code, or gets them from a *patch*, which
changes the library:

1. ``waypost run`` or ``waypost.instrument`` calls ``_instrument``, and ``_patches`` then installs
   each patch when the program imports its library.
2. A library's ``_client_patch`` passes the requests for hosts under ".waypost" to its adapter,
   which subclasses ``BalancedCall``. For httpx, that is ``_transports`` and then ``_call``.
3. A ``_server_patch``, or a module in ``_servers``, adds the hooks to the server's application.

Nothing is imported here, because each module needs its own library. A library's package imports
its public names lazily, because ``waypost run`` imports the package for its patch, and most
processes never need the adapter.
"""

__all__: list[str] = []

# The httpx extension, or the attribute in requests, that tells which URL has redirected to a
# request. It is defined here because the patches need it long before they load `_client.calls`.
REDIRECTED_BY = "waypost_redirected_by"
