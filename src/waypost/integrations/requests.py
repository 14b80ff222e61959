"""Lets requests call services by name: ``session.mount("http://", waypost.requests.Adapter())``."""

from collections.abc import Mapping
from typing import Any, TypedDict, Unpack
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3 import Retry

from waypost.balance import Endpoint
from waypost.integrations._outbound.balanced_call import FailureKind
from waypost.integrations._outbound.balancer import Balancer, CallRouter, router_of
from waypost.integrations._outbound.instance_pools import InstancePools
from waypost.integrations._outbound.route import Route
from waypost.integrations._outbound.urllib3_call import Urllib3Call
from waypost.model import Instance

__all__ = ["Adapter", "AdapterOptions"]


class AdapterOptions(TypedDict, total=False):
    """The keyword arguments of ``requests.adapters.HTTPAdapter``."""

    pool_connections: int
    pool_maxsize: int
    max_retries: int | Retry
    pool_block: bool


class Adapter(HTTPAdapter):
    """For ``http://`` and ``https://``.  A service without an instance is a ``ConnectionError``."""

    def __init__(self, balancer: Balancer | None = None, **options: Unpack[AdapterOptions]) -> None:
        """``options`` are those of ``HTTPAdapter``; ``max_retries`` is only for other hosts."""
        super().__init__(**options)
        self._router = router_of(balancer)

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_router": self._router}

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        super().init_poolmanager(*arguments, **options)
        self._pools = InstancePools(lambda instance: _InstanceAdapter(instance, self))

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        url = urlsplit(request.url or "")
        host = url.netloc.rpartition("@")[2].lower()  # with a port, it is the name of no service
        route = self._router.find(host)
        if route is None:
            return super().send(request, stream, timeout, verify, cert, proxies)
        for pool in self._pools.take_unused():
            pool.close()
        options = {"stream": stream, "timeout": timeout, "verify": verify, "cert": cert}
        has_own_host = "Host" in request.headers
        request.headers.setdefault("Host", host)
        try:
            response = _RequestsCall(
                self._router, self._pools, route, request, url.path, options
            ).run()
        finally:
            if not has_own_host:  # a redirect would take it along to another host
                del request.headers["Host"]
        response.connection = self  # digest authentication sends its second request there
        return response

    def close(self) -> None:
        super().close()
        for pool in self._pools.take_all():
            pool.close()


class _InstanceAdapter(HTTPAdapter):
    def __init__(self, instance: Instance, like: HTTPAdapter) -> None:
        super().__init__()
        self.poolmanager.connection_pool_kw = like.poolmanager.connection_pool_kw
        self._address = {"host": instance.host, "port": instance.port}

    def build_connection_pool_key_attributes(
        self, request: Any, verify: Any, cert: Any = None
    ) -> Any:
        where, more = super().build_connection_pool_key_attributes(request, verify, cert)
        if where["scheme"] == "https":
            more["server_hostname"] = where["host"]
        return where | self._address, more


class _RequestsCall(Urllib3Call[requests.Response]):
    status_field = "status_code"

    def __init__(
        self,
        router: CallRouter,
        pools: InstancePools[_InstanceAdapter],
        route: Route,
        request: requests.PreparedRequest,
        path: str,
        options: Mapping[str, Any],
    ) -> None:
        self._pools, self._request, self._options = pools, request, options
        self.may_cut_short = not options["stream"]  # the socket keeps its timeout for the body
        super().__init__(router, route, request.method or "", path, request.headers, request.body)

    def send(self, endpoint: Endpoint, limit_s: float) -> requests.Response:
        options: dict[str, Any] = {
            **self._options,
            "timeout": self.timeout(self._options["timeout"], limit_s),
        }
        response = self._pools.of(self.route.service, endpoint).send(self._request, **options)
        if not options["stream"]:
            _ = response.content  # read here, so that a body that breaks off counts as a failure
        return response

    def discard(self, response: requests.Response) -> None:
        response.close()

    def classify(self, error: Exception) -> FailureKind:
        is_wrapped = isinstance(error, requests.RequestException) and error.args
        return super().classify(error.args[0]) if is_wrapped else "client_error"

    def no_instance(self, why: str) -> Exception:
        return requests.ConnectionError(why, request=self._request)
