"""Balances the requests of a program's own urllib3 pool, whose host is a service name.

The patched ``urlopen`` calls ``open_by_name``. A request then passes through three kinds of pools:

1. The program has called ``urlopen`` on its own pool.
2. A ``NamedPool`` picks an instance, and retries on others. It has no connections.
3. A clone of the program's pool holds the connections to one instance. Cloning keeps the behavior
   of subclasses, such as botocore's handling of ``Expect: 100-continue``.

Each clone belongs to a ``_CloneManager``. The program's pool stores the managers of all instances
in an attribute.
"""

import weakref
from functools import cache
from typing import Any, Final

import urllib3
from urllib3 import HTTPHeaderDict, Retry, Timeout, exceptions
from urllib3.util import parse_url
from urllib3.util.request import set_file_position

from waypost._base.protocol.calls.destinations import Destination
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.request import text_of
from waypost._client.calls.router import host_header
from waypost.integrations._client_patches import POOLS
from waypost.integrations.urllib3._connections import InstanceConnection
from waypost.integrations.urllib3._internals import PlainConnection, RedirectedPool
from waypost.integrations.urllib3._pool import NamedPool

# The parameters of `urlopen`, in the order in which a caller can pass them by position.
_URLOPEN_PARAMETERS: Final = (
    "method",
    "url",
    "body",
    "headers",
    "retries",
    "redirect",
    "assert_same_host",
    "timeout",
    "pool_timeout",
    "release_conn",
    "chunked",
    "body_pos",
    "preload_content",
    "decode_content",
)

# The attributes of a pool that SDKs set before each request.
_TLS_ATTRIBUTES: Final = "cert_reqs", "ca_certs", "ca_cert_dir", "cert_file", "key_file"


def open_by_name(
    program_pool: Any,
    balancer: Balancer,
    urlopen: Any,
    arguments: tuple[Any, ...],
    options: dict[str, Any],
) -> Any:
    """Do the work of ``program_pool.urlopen``. ``urlopen`` is the method without the patch."""
    options.update(zip(_URLOPEN_PARAMETERS, arguments, strict=False))
    url = options.pop("url")
    redirect = options.get("redirect", True)
    options["retries"] = Retry.from_int(options.get("retries"), redirect, program_pool.retries)
    if options.get("assert_same_host", True) and not program_pool.is_same_host(url):
        raise exceptions.HostChangedError(program_pool, url, options["retries"])

    # Apply the pool's defaults, as urllib3's own method does.
    if options.get("headers") is None:
        options["headers"] = program_pool.headers
    if options.get("timeout", Timeout.DEFAULT_TIMEOUT) is Timeout.DEFAULT_TIMEOUT:
        options["timeout"] = program_pool.timeout
    options["body_pos"] = set_file_position(options.get("body"), options.get("body_pos"))

    headers = options["headers"]
    if text_of(headers.get("Authorization")).startswith("AWS4-"):
        # An AWS signature covers the host, so an instance's own DNS name must not replace it.
        headers = _with_host(headers, program_pool)

    # This function has checked the host and positioned the body, and it follows redirects itself.
    overrides: dict[str, Any] = {
        "headers": headers,
        "redirect": False,
        "assert_same_host": False,
        "body_pos": None,
    }
    # A request that was meant for a proxy has an absolute URL.
    target = url if url.startswith("/") else parse_url(url).request_uri
    named_pool = _named_pool_for(program_pool, balancer, urlopen)
    response = named_pool.urlopen(url=target, **(options | overrides))
    if redirect and response.get_redirect_location():
        return _follow_redirect(program_pool, url, response, options)
    return response


def _with_host(headers: Any, program_pool: Any) -> dict[str, Any]:
    """Return a copy of the headers with a ``Host``, which defaults to that of the pool."""
    complete = {"Host": host_header(program_pool.host, program_pool.port, program_pool.scheme)}
    for name, value in headers.items():
        key = "Host" if name.lower() == "host" else name
        complete[key] = value
    return complete


def _named_pool_for(program_pool: Any, balancer: Balancer, urlopen: Any) -> NamedPool:
    """Return a ``NamedPool`` that balances over the clones of the program's pool."""
    managers = program_pool.__dict__.get(POOLS)
    if managers is None:
        # A reference cycle would keep the connections of a dropped pool open.
        weak_pool = weakref.proxy(program_pool)
        empty = InstancePools(lambda _, destination: _CloneManager(weak_pool, destination, urlopen))
        managers = program_pool.__dict__.setdefault(POOLS, empty)  # Another thread may be faster.

    for unused in managers.take_unused():
        unused.disconnect()

    router = router_of(balancer)
    route = router.find(program_pool.host, program_pool.port, program_pool.scheme)
    assert route is not None
    # The first two arguments are defaults and headers, which ``open_by_name`` has already applied.
    return NamedPool(
        {}, {}, router, managers, route, program_pool.scheme, program_pool.host, program_pool.port
    )


def _follow_redirect(program_pool: Any, url: str, response: Any, options: dict[str, Any]) -> Any:
    """Follow a redirect in the same way as urllib3's ``HTTPConnectionPool.urlopen``."""
    options = options.copy()  # These become the options of the next request.
    retries = response.retries
    try:
        options["retries"] = retries.increment(options["method"], url, response, _pool=program_pool)
    except exceptions.MaxRetryError:
        if not retries.raise_on_redirect:
            return response
        response.drain_conn()
        raise

    response.drain_conn()
    retries.sleep_for_retry(response)

    if response.status == 303:  # "See Other" turns the request into a GET without a body.
        headers = HTTPHeaderDict(options["headers"])
        body_headers = [name for name in headers if name.lower().startswith("content-")]
        for name in body_headers:
            del headers[name]
        options.update(method="GET", headers=headers, body=None, body_pos=None, chunked=False)
    return program_pool.urlopen(options.pop("method"), response.get_redirect_location(), **options)


@cache
def _clone_class(pool_class: Any, connection_class: Any, urlopen: Any) -> Any:
    """Return a subclass of a pool class whose connections go to an instance."""
    if issubclass(connection_class, PlainConnection):  # Leave a test tool's stub as it is.
        bases = InstanceConnection, connection_class
        connection_class = type(connection_class.__name__, bases, {})
    members = {"ConnectionCls": connection_class, "urlopen": urlopen}
    return type(pool_class.__name__, (RedirectedPool, pool_class), members)


def _connection_options(template: Any, destination: Destination) -> dict[str, Any]:
    """Return a pool's options for a direct connection to an instance, without any proxy."""
    options = {key: value for key, value in template.conn_kw.items() if not key.startswith("proxy")}
    if template.proxy and not options.get("socket_options"):
        options.pop("socket_options", None)  # urllib3 omits TCP_NODELAY for a proxy.
    if destination.uses_tls:
        options["server_hostname"] = options.get("server_hostname") or destination.name
    return options


def _new_https_pool(program_pool: Any) -> Any:
    """Return a new HTTPS pool for the host and port of an HTTP pool."""
    # The patch of ``PoolManager`` in ``_client_patch`` gives the pools that a manager creates this
    # factory, which applies the manager's TLS settings.
    make_pool = getattr(program_pool, "waypost_secure_pool", urllib3.HTTPSConnectionPool)
    port = None if program_pool.port == 80 else program_pool.port  # Keep a default port implicit.
    return make_pool(program_pool.host, port)


def _clone_pool(
    template: Any, destination: Destination, urlopen: Any, *, maxsize: int, block: bool
) -> Any:
    """Return a pool that behaves like ``template``, but connects to ``destination``."""
    options = _connection_options(template, destination)

    # The constructor of a subclass may take unknown arguments, so copy the attributes instead.
    clone: Any = object.__new__(_clone_class(template.__class__, template.ConnectionCls, urlopen))
    clone.__dict__.update(vars(template), address=(destination.host, destination.port))
    clone.__dict__.pop(POOLS, None)  # Only the program's pool has clones.
    # If the template has these as instance attributes, they would shadow those of the new class.
    clone.__dict__.pop("ConnectionCls", None)
    clone.__dict__.pop("urlopen", None)

    # urllib3's own constructor gives the clone its own queue of connections.
    urllib3.HTTPConnectionPool.__init__(
        clone, template.host, template.port, template.timeout, maxsize, block, **options
    )

    if destination.mutual_tls:
        clone.conn_kw["ssl_context"] = destination.mutual_tls
        clone.assert_hostname = None
        clone.assert_fingerprint = None
    return clone


class _CloneManager:
    """Holds the clone for one instance, and offers it to ``NamedPool`` as a pool manager would.

    It clones the program's pool, unless the instance requires TLS and that pool is for plain HTTP.
    In that case, it clones a new HTTPS pool.
    """

    def __init__(self, program_pool: Any, destination: Destination, urlopen: Any) -> None:
        """Create the manager. ``urlopen`` is the method of the program's pool without the patch."""
        self.destination = destination
        self.host_header = destination.authority if destination.is_renamed else ""

        maxsize = program_pool.pool.maxsize  # urllib3 calls its queue of connections ``pool``.
        block = program_pool.block
        lacks_tls = destination.uses_tls and program_pool.scheme == "http"
        self._template = _new_https_pool(program_pool) if lacks_tls else program_pool
        self._clone = _clone_pool(
            self._template, destination, urlopen, maxsize=maxsize, block=block
        )

    def connection_from_host(self, *_: object) -> Any:
        """Return the clone, with the TLS settings that the template has now."""
        if self.destination.uses_tls:
            for name in _TLS_ATTRIBUTES:
                setattr(self._clone, name, getattr(self._template, name))
        return self._clone

    def disconnect(self) -> None:
        self._clone.close()
