"""Sends a request of the requests library to the instances of a service."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from requests.utils import select_proxy
from urllib3 import exceptions

from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.redirects import as_called, refusal_of_redirect, with_scheme
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost.integrations import REDIRECTED_BY
from waypost.integrations._chosen_proxy import is_chosen
from waypost.integrations.requests._sessions import SESSION_PROXIES
from waypost.integrations.urllib3._call import Urllib3Call, run_with_retry
from waypost.integrations.urllib3._connections import InstanceManager


def send_by_name(
    adapter: HTTPAdapter,
    router: CallRouter,
    pools: InstancePools[InstanceAdapter],
    request: requests.PreparedRequest,
    options: Mapping[str, Any],
    proxies: Any,
    send_as_usual: Callable[..., requests.Response],
) -> requests.Response:
    """Send a request with the retries of ``adapter``.

    ``send_as_usual`` gets a request that is not for a service, or that has a chosen proxy.
    """
    url = urlsplit(request.url or "")
    host = url.hostname or ""
    port = url.port
    route = router.find(host, port, url.scheme)
    if route is None:
        return send_as_usual(request, proxies=proxies, **options)

    outgoing = request
    if "Proxy-Authorization" in outgoing.headers:  # A redirect adds the credentials for a proxy.
        outgoing = outgoing.copy()
        del outgoing.headers["Proxy-Authorization"]

    if proxies and (proxy := _chosen_proxy(request, proxies)):
        is_overridden = proxy != select_proxy(request.url or "", proxies)
        for_proxy = outgoing if is_overridden else request
        return send_as_usual(for_proxy, proxies={url.scheme: proxy}, **options)

    if refusal := refusal_of_redirect(router, getattr(request, REDIRECTED_BY, None), host):
        raise requests.ConnectionError(refusal, request=request)

    for pool in pools.take_unused():
        pool.manager.disconnect()

    new_call = partial(
        _RequestsCall,
        router,
        pools,
        route,
        request=outgoing,
        target=f"{url.path}?{url.query}",
        host=host,
        port=port,
        needs_tls=url.scheme == "https",
        options=options,
    )
    response = run_with_retry(
        new_call, adapter.max_retries, request.method or "", url.path, request.body
    )

    # Digest authentication resends requests through ``response.connection``. Point the
    # attribute at the adapter so that those requests are load balanced too.
    response.connection = adapter
    response.request = request
    return response


def _chosen_proxy(request: requests.PreparedRequest, proxies: Mapping[str, str]) -> str | None:
    """Return the proxy that requests would select if the environment named none."""
    url = request.url or ""
    scheme = urlsplit(url).scheme
    remaining = dict(proxies)
    of_session = dict(getattr(request, SESSION_PROXIES, {}))

    while (proxy := select_proxy(url, remaining)) and not is_chosen(proxy, scheme):
        for key in [key for key, value in remaining.items() if value == proxy]:
            del remaining[key]
            if key in of_session:
                remaining[key] = of_session.pop(key)
    return proxy


class InstanceAdapter(HTTPAdapter):
    """The adapter that sends the attempts for one instance.

    ``parent`` is the adapter that is mounted in the session. It may belong to a subclass that
    overrides methods such as ``cert_verify``, so this class calls those methods on the parent.
    """

    # Tells the client patch not to balance this adapter's requests again.
    waypost_is_instance = True

    def __init__(self, destination: Destination, parent: HTTPAdapter) -> None:
        super().__init__()
        self._parent = parent
        defaults = parent.poolmanager.connection_pool_kw
        self.manager = InstanceManager(destination, defaults)
        self.poolmanager = self.manager
        self.destination = destination

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        # requests turns verification off if the URL's scheme is http, so pass the pool's scheme.
        _, _, after_scheme = url.partition(":")
        self._parent.cert_verify(conn, f"{conn.scheme}:{after_scheme}", verify, cert)

    def add_headers(self, request: Any, **options: Any) -> None:
        self._parent.add_headers(request, **options)

    def build_response(self, req: Any, resp: Any) -> requests.Response:
        response = self._parent.build_response(req, resp)
        if self.destination.is_renamed:
            # The instance was addressed by another name. Put the called name back into a redirect.
            location = response.headers.get("location")
            if location:
                response.headers["location"] = as_called(location, self.destination, str(req.url))

        if self.destination.uses_tls and response.is_redirect:
            # Keep the caller's scheme. That prevents a downgrade of an https:// call, and lets an
            # http:// call continue in a session that has the adapter mounted only for http://.
            url = urlsplit(str(req.url))
            headers = response.headers
            host = url.hostname or ""
            headers["location"] = with_scheme(headers["location"], host, url.scheme)
        return response

    def build_connection_pool_key_attributes(
        self, request: Any, verify: Any, cert: Any = None
    ) -> Any:
        return self._parent.build_connection_pool_key_attributes(request, verify, cert)


class _RequestsCall(Urllib3Call[requests.Response]):
    status_field = "status_code"

    def __init__(
        self,
        router: CallRouter,
        pools: InstancePools[InstanceAdapter],
        route: Route,
        *,
        request: requests.PreparedRequest,
        target: str,
        host: str,
        port: int | None,
        needs_tls: bool,
        options: Mapping[str, Any],
    ) -> None:
        self._pools = pools
        self._request = request
        self._options = options
        self._host = host
        self._port = port
        self.needs_tls = needs_tls
        super().__init__(
            router,
            route,
            request.method or "",
            target,
            request.headers,
            request.body,
            options["timeout"],
        )

    def send(self, endpoint: TrackedEndpoint) -> requests.Response:
        options: dict[str, Any] = {**self._options, "timeout": self.prepare(endpoint)}
        service = self.route.service
        request = self._request
        pool = self._pools.of(
            service, endpoint, self._host, self._port, self.needs_tls, self.settings.server_name
        )
        if pool.manager.host_header and "Host" not in request.headers:
            request = request.copy()
            request.headers["Host"] = pool.manager.host_header

        response = pool.send(request, **options)
        if not options["stream"]:
            _ = response.content  # Read the body now, so that truncation counts as a failure.
        return response

    def discard(self, response: requests.Response) -> None:
        response.close()

    def raw(self, response: requests.Response) -> Any:
        return response.raw

    def cause(self, error: Exception) -> Exception:
        if isinstance(error, requests.RequestException) and error.args:
            wrapped = error.args[0]
            if isinstance(wrapped, Exception):
                return super().cause(wrapped)
        return error

    def is_seen_by_retry(self, error: Exception) -> bool:
        # requests reads the body after its retries. Errors from that read have no request.
        return getattr(error, "request", None) is not None

    def exhausted(self, error: exceptions.MaxRetryError, last: Exception | None) -> Exception:
        """Return the exception that requests itself raises once its ``Retry`` is exhausted."""
        error_class: Any
        if last is None:  # The last call returned a response with a status that is retried.
            error_class = requests.exceptions.RetryError
        elif isinstance(last, requests.ReadTimeout):
            error_class = requests.ConnectionError
        else:
            error_class = type(last)
        final: Exception = error_class(error, request=self._request)
        return final

    def no_instance(self, why: str) -> Exception:
        return requests.ConnectionError(self.unreachable(why), request=self._request)
