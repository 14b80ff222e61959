"""``ServiceRegistry``, which registers and looks up providers by their URLs."""

import atexit
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from waypost._base.os.concealed import conceal
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.missing_sites import MissingSites
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.policy import PolicyFunction
from waypost._client.blocking import BlockingRegistration, BlockingService, current_core
from waypost._client.connect import connect
from waypost._client.provider.check import Check
from waypost._client.settings.extras import require_server
from waypost._client.settings.options import TIMEOUT_S
from waypost.errors import Invalid, NoInstance, UnknownInstance, UnknownService
from waypost.model import Instance
from waypost.simple._urls import PATH, SCHEME, split_url, url_of

if TYPE_CHECKING:
    from waypost._server.app import ServerThread


def _start_server() -> ServerThread:
    require_server()

    # A lazy import would be resolved by tools that read every module's attributes, like freezegun.
    from waypost._server.app import ServerThread
    from waypost._server.config import ServerConfig

    return ServerThread(ServerConfig(native_port=0, http_port=None)).start()


class ServiceRegistry:
    """A blocking, thread-safe client that maps service names to provider URLs.

    Call ``close`` when done, or use the object in a ``with`` statement.

    Attributes:
        address: The address of the registry, or "" if the default address is used.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        embedded: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Create a client, and optionally start a registry in this process.

        Args:
            address: The address or connection string of the registry. Defaults to ``$WAYPOST``, or
                to 127.0.0.1:8300 if that variable is not set.
            embedded: If True, run an in-memory registry in this process until ``close`` is called.
                Other processes can connect to it at ``self.address``.
            timeout: How long a call waits for the registry before it raises ``Unavailable``, in
                seconds.

        Raises:
            Invalid: An argument is invalid, or both ``address`` and ``embedded`` are set.
            Rejected: ``embedded`` is set, but the server is not installed or cannot run on this
                platform.
        """
        self._embedded: ServerThread | None = None
        self.address = address or ""
        # The address may contain a token. Keep it out of the local variables of a traceback.
        address = conceal(address)
        if embedded:
            if address is not None:
                raise Invalid(
                    "An embedded registry chooses its own address. Pass either address or "
                    "embedded=True, but not both.",
                    field="address",
                )
            self._embedded = _start_server()
            self.address = self._embedded.server.native_address

        try:
            # Don't cache an embedded registry's data on disk, because the registry exits with this
            # process.
            self._client = connect(
                self.address or None, timeout=timeout, cache_dir=None if embedded else "auto"
            ).blocking()
        except BaseException:
            if self._embedded is not None:
                self._embedded.stop()
            raise

        self._views: dict[tuple[str, PolicyName | PolicyFunction | None], BlockingService] = {}
        # The instances and the URLs of the latest `get_services`, for each of `_views`.
        self._listed: dict[str, tuple[tuple[Instance, ...], tuple[str, ...]]] = {}

        self._registered: dict[tuple[str, str], BlockingRegistration] = {}
        self._lock = threading.Lock()
        if embedded:
            atexit.register(self.close)

    def register(
        self,
        name: str,
        url: str,
        *,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        checks: Sequence[Check] | None = None,
        wait: float | None = None,
    ) -> None:
        """Register ``url`` as an instance of a service.

        The instance stays registered until ``deregister`` or ``close`` is called, or until the
        process exits or crashes. Registering the same URL again has no effect.

        Args:
            name: The service name, such as "orders" or "team-a/orders".
            url: The base URL of the provider, such as "http://10.0.0.5:9001/api".
            weight: The share of traffic relative to other instances, from 0 to 65535. The "random"
                and "round_robin" policies ignore it, except that 0 always drains the instance. None
                counts as 1.
            zone: The availability zone of the instance.
            version: The version of the software that the instance runs.
            tags: Labels that consumers can filter by.
            meta: Up to 64 key-value pairs that consumers can read and filter by.
            checks: Health checks for the registry to run against the instance.
            wait: How long to wait for an unreachable registry before raising, in seconds. If None,
                the instance is registered in the background once the registry is back.

        Raises:
            Invalid: An argument is invalid.
            Rejected: The registry rejected the instance.
            Denied: ``wait`` is set, and the token may not register this service.
            Unavailable: The client is closed, or ``wait`` is set and the registry did not
                acknowledge the instance in time.
        """
        scheme, host, port, path = split_url(url)
        with self._lock:
            earlier = self._registered.get((name, url))
            if earlier is not None and earlier.state != "left":  # As after the end of a test.
                return
            self._registered.pop((name, url), None)

        full_meta = {**(meta or {}), SCHEME: scheme}
        if path:
            full_meta[PATH] = path
        registration = self._client.register(
            name,
            host=host,
            port=port,
            weight=weight,
            zone=zone,
            version=version,
            tags=tags,
            meta=full_meta,
            checks=checks,
            wait=wait,
        )

        with self._lock:
            first = self._registered.setdefault((name, url), registration)
        if first is not registration:  # Another thread registered the URL first.
            registration.deregister()

    def deregister(self, name: str, url: str) -> None:
        """Remove ``url`` from a service, even if another process registered it.

        Nothing happens if the URL is not registered.

        Args:
            name: The service name.
            url: The base URL of the provider.

        Raises:
            Invalid: The service name or the URL is malformed.
            Denied: The token may not deregister instances of this service.
            Unavailable: The registry is unreachable, and this object did not register the URL.
        """
        wanted = split_url(url)
        with self._lock:
            registration = self._registered.pop((name, url), None)
        if registration is not None:
            registration.leave()
            return

        try:
            instances = self._client.resolve(name, health="any").instances
        except MissingSites:  # Only local instances can be deregistered, and there are none.
            instances = ()
        for instance in instances:
            if split_url(url_of(instance)) == wanted:
                with suppress(UnknownInstance, UnknownService):  # It may have been removed already.
                    self._client.deregister(name, instance.id)

    def get_service(
        self,
        name: str,
        policy: PolicyName | PolicyFunction | None = None,
        *,
        key: AffinityKey | None = None,
    ) -> str | None:
        """Pick one provider of a service.

        Args:
            name: The service name.
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``. Defaults to the
                service's setting, or else to "least_response_time".
            key: The key for the "affinity" policy. Equal keys get the same provider.

        Returns:
            The base URL of the provider, or None if no instance is available.

        Raises:
            Invalid: The service name or the policy is invalid.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        try:
            return url_of(self._view(name, policy).pick(key=key))
        except NoInstance:
            return None

    def get_services(self, name: str) -> list[str]:
        """List the available providers of a service.

        Args:
            name: The service name.

        Returns:
            The base URLs of the providers that can currently be picked, without duplicates.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        instances = self._view(name).instances
        listed, urls = self._listed.get(name, ((), ()))
        if listed is not instances:  # A view returns the same tuple until the service changes.
            urls = tuple(dict.fromkeys(map(url_of, instances)))
            self._listed[name] = instances, urls
        return list(urls)

    def _view(
        self, name: str, policy: PolicyName | PolicyFunction | None = None
    ) -> BlockingService:
        """Return the live view of a service, creating it on first use."""
        with self._lock:
            view = self._views.get((name, policy))
            if view is None:
                view = self._client.service(name, policy)
                self._views[name, policy] = view
                # A view keeps its watch open. Drop the cached views whenever the client sweeps for
                # unused services, so that it can release them.
                current_core(self._client).on_sweep.add(self._forget_views)
        return view

    def _forget_views(self) -> None:
        self._views.clear()
        self._listed.clear()

    def close(self) -> None:
        """Deregister this object's URLs, disconnect, and stop the embedded registry, if any.

        Closing twice has no effect.
        """
        self._client.close()
        self._registered.clear()
        if self._embedded is not None:
            atexit.unregister(self.close)
            self._embedded.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
