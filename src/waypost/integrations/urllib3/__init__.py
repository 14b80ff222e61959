"""Load balancing for urllib3.

Example::

    http = waypost.urllib3.PoolManager()
    http.request("GET", "http://orders/items")
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["PoolManager", "PoolManagerOptions"]

if TYPE_CHECKING:
    from waypost.integrations.urllib3._adapter import PoolManager, PoolManagerOptions
else:
    __getattr__ = lazy_names(__name__, PoolManager="._adapter", PoolManagerOptions="._adapter")
