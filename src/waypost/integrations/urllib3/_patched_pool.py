"""Connects a program's own urllib3 pool to the adapter.

Each instance gets a copy of the pool, which keeps the behavior of subclasses, such as botocore's
handling of ``Expect: 100-continue``.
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
from waypost.integrations.urllib3._connections import InstanceConnection
from waypost.integrations.urllib3._internals import PlainConnection, RedirectedPool
from waypost.integrations.urllib3._pool import NamedPool

_PARAMETERS: Final = (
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
_CHANGING: Final = "cert_reqs", "ca_certs", "ca_cert_dir", "cert_file", "key_file"
"""The attributes of a pool that SDKs set before each request."""


def open_by_name(
    pool: Any, balancer: Balancer, urlopen: Any, arguments: tuple[Any, ...], options: dict[str, Any]
) -> Any:
    """Do the work of ``pool.urlopen``. ``urlopen`` is the method without the patch."""
    options.update(zip(_PARAMETERS, arguments, strict=False))
    url = options.pop("url")
    redirect = options.get("redirect", True)
    options["retries"] = Retry.from_int(options.get("retries"), redirect, pool.retries)
    if options.get("assert_same_host", True) and not pool.is_same_host(url):
        raise exceptions.HostChangedError(pool, url, options["retries"])

    if options.get("headers") is None:
        options["headers"] = pool.headers
    if options.get("timeout", Timeout.DEFAULT_TIMEOUT) is Timeout.DEFAULT_TIMEOUT:
        options["timeout"] = pool.timeout
    options["body_pos"] = set_file_position(options.get("body"), options.get("body_pos"))

    # This function has checked the host and positioned the body, and it follows redirects itself.
    sent = options.copy()
    sent.update(redirect=False, assert_same_host=False, body_pos=None)
    if text_of(sent["headers"].get("Authorization")).startswith("AWS4-"):
        # The signature covers the host, so an instance's own DNS name must not replace it.
        sent["headers"] = _with_host(sent["headers"], pool)

    # A request that was meant for a proxy has an absolute URL.
    target = url if url.startswith("/") else parse_url(url).request_uri
    response = _named(pool, balancer, urlopen).urlopen(url=target, **sent)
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


def _named(pool: Any, balancer: Balancer, urlopen: Any) -> NamedPool:
    """Return the pool for the service that the host of a program's own pool names."""
    if (pools := pool.__dict__.get(POOLS)) is None:
        like = weakref.proxy(pool)
        pools = pool.__dict__.setdefault(
            POOLS, InstancePools(lambda _, to: _Copy(like, to, urlopen))
        )

    for unused in pools.take_unused():
        unused.disconnect()

    router = router_of(balancer)
    route = router.find(pool.host, pool.port, pool.scheme)
    assert route is not None
    return NamedPool({}, {}, router, pools, route, pool.scheme, pool.host, pool.port)


def _follow_redirect(pool: Any, url: str, response: Any, options: dict[str, Any]) -> Any:
    """Follow a redirect as a pool does that has no manager."""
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

    if response.status == 303:
        headers = HTTPHeaderDict(options["headers"])
        body_headers = [name for name in headers if name.lower().startswith("content-")]
        for name in body_headers:
            del headers[name]
        options.update(method="GET", headers=headers, body=None, body_pos=None, chunked=False)
    return pool.urlopen(options.pop("method"), response.get_redirect_location(), **options)


@cache
def _redirected(pool_class: Any, connection_class: Any, urlopen: Any) -> Any:
    """Return a subclass of a pool class whose connections go to an instance."""
    if issubclass(connection_class, PlainConnection):  # vcrpy's stub is not.
        bases = InstanceConnection, connection_class
        connection_class = type(connection_class.__name__, bases, {})
    members = {"ConnectionCls": connection_class, "urlopen": urlopen}
    return type(pool_class.__name__, (RedirectedPool, pool_class), members)


class _Copy:
    """A copy of a pool for one instance, with the interface of ``InstanceManager``.

    ``like`` is the program's pool, and ``urlopen`` is its method without the patch.
    """

    def __init__(self, like: Any, to: Destination, urlopen: Any) -> None:
        self.destination = to
        self.host_header = to.authority if to.is_renamed else ""

        size = like.pool.maxsize
        block = like.block
        if to.uses_tls and like.scheme == "http":
            # The instance requires TLS, so copy a new HTTPS pool instead.
            secure = getattr(like, "waypost_secure_pool", urllib3.HTTPSConnectionPool)
            like = secure(like.host, None if like.port == 80 else like.port)

        options = {key: value for key, value in like.conn_kw.items() if not key.startswith("proxy")}
        if like.proxy and not options.get("socket_options"):
            options.pop("socket_options", None)  # urllib3 omits TCP_NODELAY for a proxy.
        if to.uses_tls:
            options["server_hostname"] = options.get("server_hostname") or to.name

        # The constructor of a subclass may take other arguments. Copy the attributes instead, and
        # run only urllib3's own constructor, which gives the copy its own queue of connections.
        pool: Any = object.__new__(_redirected(like.__class__, like.ConnectionCls, urlopen))
        pool.__dict__.update(vars(like), address=(to.host, to.port))
        for name in (POOLS, "ConnectionCls", "urlopen"):
            pool.__dict__.pop(name, None)
        urllib3.HTTPConnectionPool.__init__(
            pool, like.host, like.port, like.timeout, size, block, **options
        )

        if to.mutual_tls:
            pool.conn_kw["ssl_context"] = to.mutual_tls
            pool.assert_hostname = None
            pool.assert_fingerprint = None

        self._like = like
        self._pool = pool

    def connection_from_host(self, *_: object) -> Any:
        """Return the copy, with the TLS settings that the original has now."""
        if self.destination.uses_tls:
            for name in _CHANGING:
                setattr(self._pool, name, getattr(self._like, name))
        return self._pool

    def disconnect(self) -> None:
        self._pool.close()
