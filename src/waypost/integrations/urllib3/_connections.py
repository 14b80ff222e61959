"""The connection and pool classes through which urllib3 and requests reach an instance.

Pools and connections keep the host of the caller's URL, because tracers and mocks read it. Only the
socket goes to the instance. The classes have the same names as urllib3's own, because the names
appear in error messages.

The test tool vcrpy replaces urllib3's connection classes with stubs while it records or replays
requests. The classes here must not inherit from those stubs, but the pools must use them.
"""

from typing import TYPE_CHECKING, Any

import urllib3

from waypost.integrations.urllib3._instance_connection import InstanceConnection
from waypost.integrations.urllib3._internals import RedirectedPool

# Both modules have the connection classes. Type checkers know only those in ``connection``, but
# vcrpy may have replaced them there.
if TYPE_CHECKING:
    from urllib3 import connection as _real_classes
else:
    from urllib3 import connectionpool as _real_classes


class HTTPConnection(InstanceConnection, _real_classes.HTTPConnection):
    pass


class HTTPSConnection(InstanceConnection, _real_classes.HTTPSConnection):
    pass


def _unless_stubbed(own_class: type, urllib3_pool: Any) -> Any:
    """Return a property whose value is ``own_class``, or the stub that ``urllib3_pool`` uses."""

    def connection_class(_pool: object) -> Any:
        current_class = urllib3_pool.ConnectionCls
        # ``own_class`` inherits from urllib3's real class, but not from a stub.
        is_stubbed = not issubclass(own_class, current_class)
        return current_class if is_stubbed else own_class

    return property(connection_class)


class HTTPConnectionPool(RedirectedPool):
    ConnectionCls: Any = _unless_stubbed(HTTPConnection, urllib3.HTTPConnectionPool)


class HTTPSConnectionPool(RedirectedPool, urllib3.HTTPSConnectionPool):
    ConnectionCls: Any = _unless_stubbed(HTTPSConnection, urllib3.HTTPSConnectionPool)
