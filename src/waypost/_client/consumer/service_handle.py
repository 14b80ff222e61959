"""The public ``Service``, from which an application picks instances, and its ``ServiceCall``.

A watch keeps the instances up to date, so a pick only reads memory. Calls made through ``call`` are
counted and timed, and the load-balancing policy learns from their outcomes.
"""

from types import TracebackType

from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.policy import PolicyFunction
from waypost._client.consumer.service import LiveService, StartedCall
from waypost.model import Instance, Record, Revision, ServiceName, Source


class Service:
    """A live view of a service, from which instances can be picked.

    Create it with ``Registry.service``. The view is updated in the background, and serves the last
    known instances while the registry is unreachable. It is empty until the first data arrives, so
    await ``ready`` before using ``records``, ``instances`` or ``pick``.

    After the process was frozen or the machine has slept, these three block until the view is
    current, or until the registry has been silent for 2 seconds. To keep the event loop running
    meanwhile, await ``ready`` first.
    """

    def __init__(self, live: LiveService) -> None:
        self._live = live
        live.holders.add(self)

    @property
    def name(self) -> ServiceName:
        """The full name of the service. It can change until the client has first connected."""
        return self._live.name

    @property
    def policy(self) -> PolicyName | PolicyFunction:
        """The load-balancing policy that picks instances."""
        return self._live.pool.policy

    async def ready(self) -> None:
        """Wait until the instances have been loaded from the registry or the cache.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._live.ready()

    @property
    def records(self) -> tuple[Record, ...]:
        """The records of all matching instances, including drained and unhealthy instances."""
        return self._live.current().list_records()

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The usable instances of the versions that get calls."""
        return self._live.current().called_instances()

    def pick(self, *, key: AffinityKey | None = None) -> Instance:
        """Pick an instance according to the policy, without a request to the registry.

        The call is not tracked. Use ``call`` instead if the policy should learn from response times
        and failures.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            The chosen instance.

        Raises:
            Invalid: A key was passed, and also a policy other than "affinity".
            NoInstance: No instance is available, or the view has not been loaded yet.
        """
        live = self._live.current()
        return live.pool.pick(live.key_for(key)).instance

    def call(self, *, key: AffinityKey | None = None) -> ServiceCall:
        """Pick an instance for an ``async with`` block, and record the outcome for load balancing.

        The duration of the block counts as the response time, and an exception counts as a failure
        of the instance. A cancellation counts as a failure only if the call was already unusually
        slow.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            An asynchronous context manager that yields the chosen ``Instance``. Entering it awaits
            ``ready``, and raises ``NoInstance`` if no instance is available.
        """
        return ServiceCall(self._live, key)

    @property
    def revision(self) -> Revision:
        """The registry revision that this view reflects, or 0 if it is unknown."""
        return self._live.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._live.live_view.view.source

    @property
    def as_of(self) -> float:
        """The Unix time at which the data was last known to be current, in seconds."""
        return self._live.live_view.as_of_s

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._live.live_view.age_s


class ServiceCall:
    """An async context manager that picks an instance on entry and records the outcome on exit.

    Create it with ``Service.call``.
    """

    __slots__ = ("_key", "_service", "_started")

    def __init__(self, service: LiveService, key: AffinityKey | None) -> None:
        self._service = service
        self._key = key
        self._started: StartedCall | None = None

    async def __aenter__(self) -> Instance:
        await self._service.ready()
        self._started = self._service.begin(self._service.pick_for_call(self._key))
        return self._started.endpoint.instance

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._service.end_block(self._started, error)
