"""Render health checks in Consul's JSON format.

Consul clients judge an instance only by its checks and those of its node (its machine). Besides the
stored checks that clients have registered, responses therefore have synthetic ones:

- ``serfHealth``, which clients expect on every node. The synthetic one always passes. Only an agent
  or an external monitor can make a node fail, by registering that check.
- ``waypost:ID`` shows the health of an instance for reasons other than its checks, such as a broken
  connection to its provider.
- ``_service_maintenance:ID`` replaces ``waypost:ID`` while the instance is draining.

If no healthy instance can replace a suspect one, Waypost falls back on it. Consul clients would
drop it if a check failed, so it is shown as passing, and so are its checks with ``is_silent``.
"""

from typing import Any, Final

from waypost._base.protocol.health_checks import ALIVE, CheckState
from waypost._base.protocol.json_views import reason_of
from waypost._base.protocol.overrides import WHY_OPERATOR, is_maintenance
from waypost._base.protocol.routing.offers import Offers
from waypost._compat.consul.check_forms import definition_of, external_of, interval_of, timeout_of
from waypost._compat.consul.names import node_of, service_id_of, shown_name
from waypost._compat.consul.service_view import created_at, is_from_consul, listed_tags
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Record, ServiceName

# The prefix of the id of a service's maintenance check. The service id follows it.
MAINTENANCE: Final = "_service_maintenance:"


class ChecksView:
    """Renders the checks of nodes and instances. Create a new view for each request."""

    __slots__ = ("_catalog", "_namespace", "offers")

    def __init__(self, catalog: CatalogReader, namespace: str) -> None:
        self._catalog = catalog
        self._namespace = namespace
        # Which instances of each service receive calls. `is_fallback` adds a missing entry. A
        # caller that has already computed a service's entry stores it here.
        self.offers: dict[ServiceName, Offers] = {}

    def is_fallback(self, record: Record) -> bool:
        service = record.instance.service
        if not record.suspect:
            return False

        if service not in self.offers:
            rule = self._catalog.routing(service)
            records = self._catalog.records(service)
            self.offers[service] = Offers(rule, records)
        return self.offers[service].serves(record)

    def states_of(self, record: Record) -> tuple[CheckState, ...]:
        """Return the stored checks of an instance, without rendering them."""
        return self._catalog.checks.own((record.instance.service, record.instance.id))

    def render_all(self, record: Record) -> list[dict[str, Any]]:
        """Render all checks that affect an instance, with the node's checks first."""
        node = node_of(record.instance)
        of_node = self.render_for_node(node, affects_fallback=self.is_fallback(record))
        return [*of_node, *self.render_for_instance(record)]

    def render_for_node(self, node: str, *, affects_fallback: bool = False) -> list[dict[str, Any]]:
        """Render a node's checks, adding ``serfHealth`` if it was not registered.

        If ``affects_fallback`` is true, the silent checks are shown as passing.
        """
        states = self._catalog.checks.of_node(node)
        checks = [render_check(state, node, affects_fallback=affects_fallback) for state in states]
        if any(check["CheckID"] == ALIVE for check in checks):
            return checks

        alive = _check_fields(
            node,
            check_id=ALIVE,
            name="Serf Health Status",
            status="passing",
            notes="",
            output="Agent alive and reachable",
        )
        return [*checks, alive]

    def render_for_instance(
        self, record: Record, *, node_may_look_healthy: bool = False
    ) -> list[dict[str, Any]]:
        """Render an instance's stored checks, and its synthetic check if it needs one.

        Pass ``node_may_look_healthy`` if the response may show the silent checks of the instance's
        node as passing. The instance's synthetic check then has to report that silence.
        """
        node = node_of(record.instance)
        is_fallback = self.is_fallback(record)
        checks = [
            render_check(state, node, record, self._namespace, affects_fallback=is_fallback)
            for state in self.states_of(record)
        ]

        # The synthetic check has the health that the provider or an operator has declared, unless
        # Waypost has a reason of its own to keep calls away from the instance.
        declared, why = self._catalog.declared(record)
        status = declared if declared in ("passing", "warning") else "critical"
        must_report_silence = self._has_unreported_silence(
            record, node_may_look_healthy=node_may_look_healthy
        )
        if (must_report_silence or record.instance.weight == 0) and not is_fallback:
            status = "critical"
            why = reason_of(record) or "The instance's weight is 0."

        # Fabio, a load balancer, routes only to instances that have a passing check. An instance
        # from another API that has no checks therefore gets a synthetic check even while healthy.
        if status == "passing" and (checks or is_from_consul(record)):
            return checks
        synthetic = self._render_synthetic(record, status, why, output=why or declared)
        if synthetic is None:
            return checks

        # A tool may have read the synthetic check and registered it. Omit that stored copy.
        others = [check for check in checks if check["CheckID"] != synthetic["CheckID"]]
        return [*others, synthetic]

    def _has_unreported_silence(self, record: Record, *, node_may_look_healthy: bool) -> bool:
        """Return True if an instance is or was suspect, and no stored check will show that."""
        # After a long silence, an instance stops being suspect and becomes critical.
        may_be_suspect = record.suspect or record.health == "critical"
        if not may_be_suspect:
            return False

        if any(state.is_silent for state in self.states_of(record)):
            return False
        if any(state.is_silent for state in self._catalog.checks.of_node(record.instance.node)):
            return node_may_look_healthy
        return record.suspect  # No check is silent, but the provider's connection may be.

    def _render_synthetic(
        self, record: Record, status: str, why: str, output: str
    ) -> dict[str, Any] | None:
        """Render an instance's health, or return None if a stored maintenance check shows it."""
        service_id = service_id_of(record.instance)
        if record.health == "draining" and status != "passing":
            if any(state.check.id.startswith(MAINTENANCE) for state in self.states_of(record)):
                return None
            check_id = f"{MAINTENANCE}{service_id}"
            name = "Service Maintenance Mode"
            notes = why.removeprefix(f"{WHY_OPERATOR}: ") if is_maintenance(record.cause) else why
        else:
            check_id = f"waypost:{service_id}"
            name = "Waypost health"
            notes = ""

        node = node_of(record.instance)
        return _check_fields(node, check_id, name, status, notes, output, record, self._namespace)


def render_check(
    state: CheckState,
    node: str,
    record: Record | None = None,
    namespace: str = "",
    *,
    affects_fallback: bool = False,
) -> dict[str, Any]:
    """Render a stored check. ``record`` is the instance it belongs to, or None for a node check.

    If ``affects_fallback`` is true, a silent check is shown as passing.
    """
    check = state.check
    status = "passing" if affects_fallback and state.is_silent else state.status
    fields = _check_fields(
        node, check.id, check.name, status, check.notes, state.output, record, namespace
    )
    return {
        **fields,
        "Type": "" if check.kind == "manual" else check.kind,
        "Interval": interval_of(check),
        "Timeout": timeout_of(check),
        "Definition": definition_of(check),
        "CreateIndex": state.revision,
        "ModifyIndex": state.revision,
        **external_of(check),
    }


def _check_fields(
    node: str,
    check_id: str,
    name: str,
    status: str,
    notes: str,
    output: str,
    record: Record | None = None,
    namespace: str = "",
) -> dict[str, Any]:
    """Render the fields that every check has. Those that describe its definition are empty."""
    instance = None if record is None else record.instance
    return {
        "Node": node,
        "CheckID": check_id,
        "Name": name,
        "Status": status,
        "Notes": notes,
        "Output": output,
        "ServiceID": "" if instance is None else service_id_of(instance),
        "ServiceName": "" if instance is None else shown_name(instance, namespace),
        "ServiceTags": () if record is None else listed_tags(record),
        "Type": "",
        "Interval": "",
        "Timeout": "",
        "ExposedPort": 0,
        "Definition": {},
        "CreateIndex": 1 if record is None else created_at(record),
        "ModifyIndex": 1 if record is None else record.revision,
    }
