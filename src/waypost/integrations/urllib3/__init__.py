"""Load balancing for urllib3.

Example::

    http = waypost.urllib3.PoolManager()
    http.request("GET", "http://orders/items")
"""

lazy from waypost.integrations.urllib3._adapter import PoolManager, PoolManagerOptions

__all__ = ["PoolManager", "PoolManagerOptions"]
