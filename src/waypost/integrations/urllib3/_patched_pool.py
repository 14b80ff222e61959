"""Balances the requests of a program's own urllib3 pool, whose host is a service name.

The patched ``urlopen`` calls ``open_by_name``, which sends the request through a ``NamedPool``.
That pool picks an instance and retries. Each instance gets a copy of the program's pool, so that
the behavior of subclasses is kept, such as botocore's handling of ``Expect: 100-continue``.
"""

import weakref
from functools import cache
from typing import Any, Final

import urllib3
from urllib3 import HTTPHeaderDict, Retry, Timeout, exceptions
from urllib3.util import parse_url
from urllib3.util.request import set_file_position

from waypost._calls.balancer import Balancer, router_of
from waypost._calls.instance_pools import InstancePools
from waypost._calls.request import text_of
from waypost._calls.service_names import host_header
from waypost._protocol.calls.destinations import Destination
from waypost.integrations._client_patches import POOLS
from waypost.integrations.urllib3._instance_connection import InstanceConnection
from waypost.integrations.urllib3._internals import PlainConnection, RedirectedPool
from waypost.integrations.urllib3._pool import NamedPool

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
"""The positional parameters of ``urlopen``."""
_TLS_ATTRIBUTES: Final = "cert_reqs", "ca_certs", "ca_cert_dir", "cert_file", "key_file"
"""The attributes of a pool that SDKs set before each request."""


def open_by_name(
    pool: Any, balancer: Balancer, urlopen: Any, arguments: tuple[Any, ...], options: dict[str, Any]
) -> Any:
    """Do the work of ``pool.urlopen``. ``urlopen`` is the method without the patch."""
    options.update(zip(_URLOPEN_PARAMETERS, arguments, strict=False))
    url = options.pop("url")
    redirect = options.get("redirect", True)
    options["retries"] = Retry.from_int(options.get("retries"), redirect, pool.retries)
    if options.get("assert_same_host", True) and not pool.is_same_host(url):
        raise exceptions.HostChangedError(pool, url, options["retries"])

    # Apply the pool's defaults, as urllib3's own method does.
    if options.get("headers") is None:
        options["headers"] = pool.headers
    if options.get("timeout", Timeout.DEFAULT_TIMEOUT) is Timeout.DEFAULT_TIMEOUT:
        options["timeout"] = pool.timeout
    options["body_pos"] = set_file_position(options.get("body"), options.get("body_pos"))

    # This function has checked the host and positioned the body, and it follows redirects itself.
    call_options = options.copy()
    call_options.update(redirect=False, assert_same_host=False, body_pos=None)
    has_aws_signature = text_of(call_options["headers"].get("Authorization")).startswith("AWS4-")
    if has_aws_signature:
        # The signature covers the host, so an instance's own DNS name must not replace it.
        call_options["headers"] = _with_host(call_options["headers"], pool)

    # A request that was meant for a proxy has an absolute URL.
    target = url if url.startswith("/") else parse_url(url).request_uri
    response = _service_pool_for(pool, balancer, urlopen).urlopen(url=target, **call_options)
    if redirect and response.get_redirect_location():
        return _follow_redirect(pool, url, response, options)
    return response


def _with_host(headers: Any, pool: Any) -> dict[str, Any]:
    """Return a copy of the headers with a ``Host``, which defaults to that of the pool."""
    complete = {"Host": host_header(pool.host, pool.port, pool.scheme)}
    for name, value in headers.items():
        key = "Host" if name.lower() == "host" else name
        complete[key] = value
    return complete


def _service_pool_for(pool: Any, balancer: Balancer, urlopen: Any) -> NamedPool:
    """Return a ``NamedPool`` that balances over the copies of ``pool``."""
    pools = pool.__dict__.get(POOLS)
    if pools is None:
        original = weakref.proxy(pool)  # A cycle would keep a dropped pool's connections open.
        new_pools = InstancePools(lambda _, destination: _PoolCopy(original, destination, urlopen))
        pools = pool.__dict__.setdefault(POOLS, new_pools)  # Another thread may be faster.

    for unused in pools.take_unused():
        unused.disconnect()

    router = router_of(balancer)
    route = router.find(pool.host, pool.port, pool.scheme)
    assert route is not None
    # The first two arguments are defaults and headers, which ``open_by_name`` has already applied.
    return NamedPool({}, {}, router, pools, route, pool.scheme, pool.host, pool.port)


def _follow_redirect(pool: Any, url: str, response: Any, options: dict[str, Any]) -> Any:
    """Follow a redirect in the same way as urllib3's ``HTTPConnectionPool.urlopen``."""
    retries = response.retries
    try:
        options["retries"] = retries.increment(options["method"], url, response, _pool=pool)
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
    return pool.urlopen(options.pop("method"), response.get_redirect_location(), **options)


@cache
def _instance_pool_class(pool_class: Any, connection_class: Any, urlopen: Any) -> Any:
    """Return a subclass of a pool class whose connections go to an instance."""
    if issubclass(connection_class, PlainConnection):  # Leave a test tool's stub as it is.
        bases = InstanceConnection, connection_class
        connection_class = type(connection_class.__name__, bases, {})
    members = {"ConnectionCls": connection_class, "urlopen": urlopen}
    return type(pool_class.__name__, (RedirectedPool, pool_class), members)


def _connection_options(original: Any, destination: Destination) -> dict[str, Any]:
    """Return a pool's options for a direct connection to an instance, without any proxy."""
    options = {key: value for key, value in original.conn_kw.items() if not key.startswith("proxy")}
    if original.proxy and not options.get("socket_options"):
        options.pop("socket_options", None)  # urllib3 omits TCP_NODELAY for a proxy.
    if destination.uses_tls:
        options["server_hostname"] = options.get("server_hostname") or destination.name
    return options


class _PoolCopy:
    """A copy of a pool for one instance, with the interface of ``InstanceManager``.

    ``original`` is the program's pool, and ``urlopen`` is its method without the patch.
    """

    def __init__(self, original: Any, destination: Destination, urlopen: Any) -> None:
        self.destination = destination
        self.host_header = destination.authority if destination.is_renamed else ""

        size = original.pool.maxsize
        block = original.block
        if destination.uses_tls and original.scheme == "http":
            # The instance requires TLS, so copy a new HTTPS pool instead.
            make_https_pool = getattr(original, "waypost_secure_pool", urllib3.HTTPSConnectionPool)
            port = None if original.port == 80 else original.port  # Keep a default port implicit.
            original = make_https_pool(original.host, port)

        options = _connection_options(original, destination)

        # The constructor of a subclass may take other arguments. Copy the attributes instead, and
        # run only urllib3's own constructor, which gives the copy its own queue of connections.
        pool_class = _instance_pool_class(original.__class__, original.ConnectionCls, urlopen)
        pool: Any = object.__new__(pool_class)
        pool.__dict__.update(vars(original), address=(destination.host, destination.port))
        # The copy needs no pools of its own, and must use the other two attributes of its class.
        for name in (POOLS, "ConnectionCls", "urlopen"):
            pool.__dict__.pop(name, None)
        urllib3.HTTPConnectionPool.__init__(
            pool, original.host, original.port, original.timeout, size, block, **options
        )

        if destination.mutual_tls:
            pool.conn_kw["ssl_context"] = destination.mutual_tls
            pool.assert_hostname = None
            pool.assert_fingerprint = None

        self._original = original
        self._pool = pool

    def connection_from_host(self, *_: object) -> Any:
        """Return the copy, with the TLS settings that the original has now."""
        if self.destination.uses_tls:
            for name in _TLS_ATTRIBUTES:
                setattr(self._pool, name, getattr(self._original, name))
        return self._pool

    def disconnect(self) -> None:
        self._pool.close()
