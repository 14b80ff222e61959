"""Load balancing for the requests library.

Example::

    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter())
    session.get("http://orders/items")
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["Adapter", "AdapterOptions"]

if TYPE_CHECKING:
    from waypost.integrations.requests._adapter import Adapter, AdapterOptions
else:
    __getattr__ = lazy_names(__name__, Adapter="._adapter", AdapterOptions="._adapter")
