"""Load balancing for the requests library.

Example::

    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter())
    session.get("http://orders/items")
"""

lazy from waypost.integrations.requests._adapter import Adapter, AdapterOptions

__all__ = ["Adapter", "AdapterOptions"]
