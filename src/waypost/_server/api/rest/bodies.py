"""The JSON request and response bodies for instances, services and the node.

Request bodies reject unknown fields, so that typos are reported. Their values are validated by
``waypost.model``. The limits in ``extra_json_schema`` only appear in ``/openapi.json``.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from waypost._base.protocol.check_validation import validate_check_count, validate_checks
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.json_views import InstanceView
from waypost._base.protocol.overrides import REASON_CHARS_MAX
from waypost._server.api.rest.check_bodies import OwnCheck
from waypost._server.api.rest.errors import Problem
from waypost._server.api.rest.field_types import (
    DRAIN_S_MAX,
    Host,
    Id,
    Incarnation,
    Pairs,
    Port,
    Ports,
    Seconds,
    Service,
    Tags,
    Text,
    Ttl,
    Weight,
    Why,
    documented,
)
from waypost._server.catalog.instances.registrations import INCARNATION_MAX
from waypost._server.runtime.chunking import Steps
from waypost.errors import Invalid
from waypost.model import (
    TTL_MS_DEFAULT,
    ChangeKind,
    Health,
    Instance,
    Revision,
    ServiceName,
    Source,
    validate_instance,
    validate_instance_id,
    validate_service,
    validate_ttl,
    validate_why,
)
from waypost.model._limits import CHECKS_PER_OWNER_MAX

# The maximum number of items per batch. Each item needs a task until it has been applied, so the
# limit bounds the memory of a request.
BATCH_ITEMS_MAX: Final = 1000

# The default time that a drain waits for watchers to acknowledge the change. Kubernetes gives a pod
# 30 s to terminate by default, so this value leaves most of that time for the shutdown itself.
DRAIN_S_DEFAULT: Final = 10.0


# Request bodies


class Registration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of an instance to register."""

    host: Host
    port: Port
    weight: Weight = None
    zone: Text = ""
    """The zone that the instance runs in. Consumers prefer their own zone."""
    version: Text = ""
    """The version of the instance's software, which splits and rollouts refer to."""
    tags: Tags = ()
    meta: Pairs = {}
    ports: Ports = {}
    ttl: Ttl = TTL_MS_DEFAULT / 1000
    health: Health = "passing"
    """The initial health state."""
    why: Why = ""
    incarnation: Incarnation = 0
    node: Annotated[Text, documented("The machine or agent that the instance runs on.")] = ""
    checks: Annotated[
        tuple[OwnCheck, ...] | None,
        documented(
            "The complete list of the instance's health checks. If null or omitted, the existing "
            "checks are kept.",
            maxItems=CHECKS_PER_OWNER_MAX,
        ),
    ] = None

    def own_checks(self) -> tuple[Check, ...] | None:
        """Return the validated checks, or None if the registration does not specify any."""
        if self.checks is None:
            return None
        validate_check_count(len(self.checks))
        own = tuple(check.own() for check in self.checks)
        validate_checks(own)
        return own

    @property
    def ttl_ms(self) -> int:
        """The lease duration in milliseconds, or 0 if the instance never expires."""
        return round(self.ttl * 1000)

    def instance(self, service: str, instance_id: str) -> Instance:
        """Validate the fields that only this API has. The registry validates the result."""
        instance = Instance(
            service=service,
            id=instance_id,
            host=self.host,
            port=self.port,
            weight=self.weight,
            zone=self.zone,
            version=self.version,
            tags=self.tags,
            meta=self.meta,
            ports=self.ports,
            incarnation=self.incarnation,
            node=self.node,
        )
        check_incarnation(self.incarnation)
        validate_ttl(self.ttl * 1000)
        return instance


class HealthReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A new health state for an instance."""

    health: Health
    """The new health state."""
    why: Why = ""
    incarnation: Incarnation = 0

    def check(self) -> None:
        validate_why(self.why)
        check_incarnation(self.incarnation)


class _DrainDeadline(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    deadline: Seconds = DRAIN_S_DEFAULT

    @property
    def deadline_ms(self) -> int:
        """The deadline in milliseconds. Raises ``Invalid`` if it is out of range."""
        if not 0 <= self.deadline <= DRAIN_S_MAX:
            raise Invalid(
                f"The deadline is {self.deadline:g} s, but must be between 0 and {DRAIN_S_MAX:g} "
                "s. To wait longer, repeat the drain request.",
                field="deadline",
            )
        return round(self.deadline * 1000)


class DrainOrder(_DrainDeadline, frozen=True, kw_only=True):
    """The options of a provider that drains its own instance."""

    incarnation: Incarnation = 0


class OperatorDrain(_DrainDeadline, frozen=True, kw_only=True):
    """The options of an operator who takes an instance out of service."""

    why: Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": REASON_CHARS_MAX})] = ""
    """The reason to show to other operators."""


class RegisterItem(Registration, frozen=True, kw_only=True, tag_field="op", tag="register"):
    """A batch item that registers an instance."""

    service: Service
    """The name of the service."""
    id: Id
    """The id of the instance, which is unique within the service."""

    def check(self) -> None:
        validate_instance(self.instance(self.service, self.id))
        validate_why(self.why)
        self.own_checks()


class _InstanceItem(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    service: Service
    """The name of the service."""
    id: Id
    """The id of the instance, which is unique within the service."""
    incarnation: Incarnation = 0

    def check(self) -> None:
        validate_service(self.service)
        validate_instance_id(self.id)
        check_incarnation(self.incarnation)


class RenewItem(_InstanceItem, frozen=True, kw_only=True, tag_field="op", tag="renew"):
    """A batch item that renews an instance's lease."""


class DeregisterItem(_InstanceItem, frozen=True, kw_only=True, tag_field="op", tag="deregister"):
    """A batch item that deregisters an instance."""


class SetHealthItem(_InstanceItem, frozen=True, kw_only=True, tag_field="op", tag="set_health"):
    """A batch item that sets an instance's health."""

    health: Health
    """The new health of the instance."""
    why: Why = ""

    def check(self) -> None:
        super().check()
        validate_why(self.why)


BatchItem = RegisterItem | RenewItem | DeregisterItem | SetHealthItem


class Batch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Several changes in one request. A rejected item does not roll back the others."""

    items: Annotated[list[BatchItem], Meta(extra_json_schema={"maxItems": BATCH_ITEMS_MAX})]
    """Up to 1,000 changes."""

    def check(self) -> Steps[None]:
        """Raise ``Invalid`` if the batch is too large or an item is invalid.

        This generator yields before each item, so that the caller can let other work run.
        """
        if len(self.items) > BATCH_ITEMS_MAX:
            raise Invalid(
                f"The batch has {len(self.items)} items, but the limit is {BATCH_ITEMS_MAX}. "
                "Split it into several batches.",
                field="items",
            )

        for position, item in enumerate(self.items):
            yield
            try:
                item.check()
            except Invalid as error:
                raise Invalid(
                    f"The batch item at index {position} is invalid. {error.message}",
                    field=f"items[{position}].{error.field}",
                ) from None


# Response bodies


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The response to a registration."""

    revision: Revision
    """The first revision that includes the change."""
    incarnation: int
    """The number that distinguishes this process from others that register the same id."""
    ttl: float
    """The duration of the lease, in seconds."""
    warnings: tuple[str, ...]
    """Likely mistakes, such as an unreachable address. They do not prevent the registration."""


class Renewed(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The response to a renewal. ``warnings`` is omitted if there are none."""

    revision: Revision
    """The revision at which the lease was renewed."""
    warnings: tuple[str, ...] = ()
    """Likely mistakes in the registration."""


class Done(msgspec.Struct, frozen=True, gc=False):
    """The response to a write, with the revision at which the write is visible."""

    revision: Revision
    """The first revision that includes the change."""


class DrainReport(msgspec.Struct, frozen=True, gc=False):
    """The result of a drain.

    If ``unseen`` is 0 and ``unreached`` is empty, every native, Nacos and xDS watcher has confirmed
    the drain. An event stream is treated as confirmed once the node has sent it the change.
    Clients that poll or cache, such as Consul and Eureka clients, are not counted. Neither is a
    native or HTTP watcher that had lost its connection before the drain, or closes it meanwhile.
    """

    revision: Revision
    """The first revision that includes the change."""
    watchers: int
    """The number of native, HTTP, Nacos and xDS watchers of the service."""
    unseen: int
    """The number of those watchers that have not confirmed the drain."""
    unreached: list[str]
    """The names of the nodes that could not be asked. Their watchers, if any, are not counted."""
    connections: int
    """The TCP connections, WebSockets and streams that Waypost's own callers have open."""
    warning: str = ""
    """A warning if an operator's drain has left no healthy instance that is meant to get calls."""


class BatchResult(msgspec.Struct, frozen=True, gc=False):
    """The result of one batch item, with either a revision or an error."""

    status: int
    """The HTTP status of the item."""
    revision: Revision | UnsetType = UNSET
    """The first revision that includes the change."""
    incarnation: int | UnsetType = UNSET
    """The incarnation of the instance, if the item registered one."""
    error: Problem | UnsetType = UNSET
    """The reason why the item was rejected."""


class BatchReport(msgspec.Struct, frozen=True, gc=False):
    """The results of a batch, in the order of its items."""

    revision: Revision
    """A revision that includes all accepted items."""
    results: list[BatchResult]
    """The result of each item."""


class ServiceView(msgspec.Struct, frozen=True, gc=False):
    """A summary of one service."""

    service: ServiceName
    """The name of the service."""
    instances: int
    """The number of registered instances."""
    pickable: int
    """The number of instances that consumers may pick."""
    revision: Revision
    """The revision of the service's last change."""
    since_ms: int
    """The time of the last health change among the service's instances."""


class ServicesResponse(msgspec.Struct, frozen=True, gc=False):
    """All services, with the revision, age and source of the data."""

    revision: Revision
    """The latest change that the response includes."""
    age_ms: int
    """The maximum time by which the data lags behind the leader, in milliseconds."""
    source: Source
    """The origin of the data."""
    services: list[ServiceView]
    """The services that the client may resolve."""


class ServiceResponse(msgspec.Struct, frozen=True, gc=False):
    """The instances of a service, with the revision, age and source of the data."""

    service: ServiceName
    """The name of the service."""
    revision: Revision
    """The latest change that the response includes."""
    age_ms: int
    """The maximum time by which the data lags behind the leader, in milliseconds."""
    source: Source
    """The origin of the data."""
    instances: list[InstanceView]
    """The instances that match the query."""


class ChangeEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The payload of a ``change`` event."""

    revision: Revision
    """The revision of the change."""
    kind: ChangeKind
    """Whether the instance was added (``up``), changed or removed (``down``)."""
    at_ms: int
    """The cluster time of the change, as Unix time in milliseconds, or 0 if it is unknown."""
    instance: InstanceView
    """The instance after the change, or its last state if ``kind`` is ``down``."""
    by: str = ""
    """The identity that made the change, if the client may see it."""


class Alive(msgspec.Struct, frozen=True, gc=False):
    """The response to a successful liveness check."""

    status: Literal["alive"] = "alive"


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The response to a successful readiness check."""

    status: Literal["ready"] = "ready"


def check_incarnation(incarnation: int) -> None:
    if not 0 <= incarnation <= INCARNATION_MAX:
        raise Invalid(
            f"The incarnation is {incarnation}, but must be between 0 and {INCARNATION_MAX}. Use "
            "the value that the registration returned, or omit it.",
            field="incarnation",
        )
