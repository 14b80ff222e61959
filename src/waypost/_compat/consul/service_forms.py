"""Validate Consul's service definitions, and convert them to Waypost's instances.

``validate_service_form`` turns a ``ServiceForm`` into a ``WantedService``, which builds the
``Instance`` once the node and the instance id are known.
"""

from typing import Any, Final, cast

import msgspec
from msgspec import structs

from waypost._compat.consul.check_forms import CheckForm
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.names import Extras, Int, ServiceAddress, with_extras, without_extras
from waypost._compat.facts import from_addresses, with_facts
from waypost._compat.listings import weights_to_restore
from waypost._server.registry.namespaces import full_name
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance, ServiceName, validate_instance, validate_service

_UNSPECIFIED_ADDRESSES: Final = ("0.0.0.0", "::", "[::]")
# The values of `Kind` for an ordinary service. The other kinds belong to the service mesh.
_ORDINARY_KINDS: Final = ("", "typical")


class AddressForm(msgspec.Struct):
    address: str = ""
    port: Int = 0


class PortForm(msgspec.Struct):
    """A named port of a service. Consul added named ports in version 1.22."""

    name: str = ""
    port: int = 0
    default: bool = False


class LocalityForm(msgspec.Struct):
    """The region and zone of a service. Consul added these fields in version 1.17."""

    region: str = ""
    zone: str = ""


_NO_LOCALITY: Final = LocalityForm()


class ConnectForm(msgspec.Struct):
    native: bool = False
    sidecarservice: Any = None


class WeightsForm(msgspec.Struct):
    passing: Int = 1
    warning: Int = 0


class ServiceForm(msgspec.Struct):
    """A service definition as sent by a client. Field names are lowercase without underscores."""

    id: str = ""
    name: str = ""

    # The service name in `catalog/register` requests, which don't use the `name` field.
    service: str = ""

    kind: str = ""
    tags: list[str] = []
    address: str = ""
    taggedaddresses: dict[str, AddressForm] = {}
    meta: dict[str, str] = {}
    port: int = 0
    ports: list[PortForm] = []
    locality: LocalityForm | None = None
    socketpath: str = ""
    weights: WeightsForm | None = None
    enabletagoverride: bool = False
    check: CheckForm | None = None
    checks: list[CheckForm] = []
    proxy: Any = None
    connect: ConnectForm | None = None

    @property
    def service_name(self) -> str:
        return self.name or self.service

    @property
    def service_id(self) -> str:
        return self.id or self.service_name


class WantedService(msgspec.Struct, frozen=True):
    """A service definition that has passed the validation that needs no catalog."""

    name: str  # The full service name, in the letter case of the client.
    service: ServiceName
    service_id: str
    form: ServiceForm

    @property
    def port(self) -> int:
        """The service's port, or its default port if it has several."""
        for named_port in self.form.ports:
            if named_port.default:
                return named_port.port
        return self.form.port

    def instance(self, instance_id: str, node: str, node_address: str) -> Instance:
        """Build the instance to register, or raise ``ConsulError`` if a field is invalid."""
        form = self.form
        port = self.port
        weights = form.weights
        locality = form.locality or _NO_LOCALITY
        # The service id needs to be stored only if it cannot be derived from the instance id.
        is_derived = instance_id in (self.service_id, f"{self.service_id}@{node}")
        ports, tagged = _ports_and_addresses(form)

        extras = Extras(
            id="" if is_derived else self.service_id,
            # Responses show no address for a service whose host is its node's address. If the
            # client has sent exactly that address, store it so that responses still show it.
            address=form.address if form.address == node_address else "",
            no_port=not port,
            warning=1 if weights is None else weights.warning,
            enable_tag_override=form.enabletagoverride,
            kind=form.kind,
            tagged=tagged,
            region=locality.region,
            socket_path=form.socketpath,
        )

        instance = Instance(
            service=self.name,
            id=instance_id,
            host=(form.address or node_address).strip("[]"),
            port=port or NO_PORT,
            weight=None if weights is None else float(weights.passing),
            zone=locality.zone,
            tags=tuple(form.tags),
            meta=with_extras(without_extras(form.meta), extras),
            ports=ports,
            node=node,
        )

        try:
            # ``with_facts`` fills unset fields, such as the version, from the metadata and tags.
            return validate_instance(with_facts(instance))
        except Invalid as error:
            raise ConsulError(400, f"Invalid service: {error.message}") from None


def _ports_and_addresses(form: ServiceForm) -> tuple[dict[str, int], dict[str, ServiceAddress]]:
    """Return a service's named ports and its tagged addresses.

    Some frameworks, such as Kratos, store a URL as a tagged address. Its port becomes a named port.
    """
    ports = {port.name: port.port for port in form.ports}
    if not form.taggedaddresses:
        return ports, {}

    sent = {name: (tagged.address, tagged.port) for name, tagged in form.taggedaddresses.items()}
    own, url_ports = from_addresses(sent, form.meta)
    addresses = {name: ServiceAddress(address, port) for name, (address, port) in own.items()}
    return url_ports | ports, addresses


def wanted_in_catalog(form: ServiceForm, namespace: str) -> WantedService:
    """Validate a service definition for the catalog or a transaction, and drop invalid weights.

    The default weight of 1 then applies, as in Consul's catalog. This is needed because Consul's Go
    client sends weights of 0 when the application has not set any.
    """
    if not form.service_name:
        raise ConsulError(
            400, "Must provide service name (Service.Service) when service ID is provided"
        )

    form = _with_original_weights(form)
    if not _has_valid_weights(form):
        form = structs.replace(form, weights=None)
    return validate_service_form(form, namespace)


def _with_original_weights(form: ServiceForm) -> ServiceForm:
    """Restore the weights that a provider registered, if the client copied the form from a lookup.

    To make clients follow a traffic split, a lookup may show other weights than the registered
    ones. It then records the original weights in the instance's metadata. Some tools read an
    instance, change one field and register the result, which must not store the shown weights.
    """
    if form.weights is None:
        return form
    recorded = weights_to_restore(form.weights.passing, form.meta)
    has_both_weights = len(recorded) == 2
    if not has_both_weights:
        return form

    original_passing, original_warning = recorded
    if original_passing.is_integer():
        passing = int(original_passing)
    else:
        # The form cannot hold a fraction. Keep the shown weight for now. When the instance is
        # built, ``with_facts`` replaces that weight with the fraction from the metadata.
        passing = max(form.weights.passing, 1)
    return structs.replace(form, weights=WeightsForm(passing, int(original_warning)))


def _has_valid_weights(form: ServiceForm) -> bool:
    return form.weights is None or (form.weights.passing >= 1 and form.weights.warning >= 0)


def validate_service_form(form: ServiceForm, namespace: str = "") -> WantedService:
    """Validate a service definition, raising the same errors as Consul where possible."""
    form = _with_original_weights(form)
    name = form.service_name
    if not name:
        raise ConsulError(400, "Missing service name")
    if form.address in _UNSPECIFIED_ADDRESSES:
        raise ConsulError(400, "Invalid service address")
    if _is_in_mesh(form):
        raise ConsulError(
            400,
            "Invalid service: Waypost has no service mesh. Proxies, gateways and "
            "sidecars cannot be registered.",
        )

    if not _has_valid_weights(form):
        raise ConsulError(
            400, "Invalid Weights: Passing must be at least 1, and Warning must be at least 0."
        )
    if not 0 <= form.port <= 65_535:
        raise ConsulError(400, f"Invalid service: Port {form.port} is not between 0 and 65535.")
    if form.ports:
        _validate_ports(form)

    try:
        name = full_name(name, namespace)
        service = validate_service(name)
    except Invalid as error:
        raise ConsulError(400, f"Invalid service: {error.message}") from None
    return WantedService(name, service, form.service_id, form)


def _is_in_mesh(form: ServiceForm) -> bool:
    if form.kind not in _ORDINARY_KINDS or _has_value(form.proxy):
        return True
    connect = form.connect
    return connect is not None and (connect.native or connect.sidecarservice is not None)


def _has_value(value: object) -> bool:
    """Return True if a JSON value contains anything other than empty values.

    Consul returns an empty ``Proxy`` object with every service, and clients may send it back.
    """
    if isinstance(value, dict):
        return any(map(_has_value, cast("dict[str, object]", value).values()))
    if isinstance(value, list):
        return any(map(_has_value, cast("list[object]", value)))
    return bool(value)


def _validate_ports(form: ServiceForm) -> None:
    valid_names = {port.name for port in form.ports if port.name.strip() and port.port > 0}
    defaults = [port for port in form.ports if port.default]
    has_main_port = bool(defaults or form.port)
    if len(valid_names) < len(form.ports) or len(defaults) > 1 or not has_main_port:
        raise ConsulError(
            400,
            "Invalid service: Each entry in Ports needs a unique Name and a Port, and one entry "
            "must be marked as Default.",
        )


def inline_checks(service_id: str, service: ServiceForm) -> list[tuple[str, CheckForm]]:
    if not (service.check or service.checks):
        return []

    forms = [form for form in (service.check, *service.checks) if form and not form.is_empty]
    checks: list[tuple[str, CheckForm]] = []
    for number, form in enumerate(forms, start=1):
        suffix = f":{number}" if len(forms) > 1 else ""
        check_id = form.checkid or form.id or f"service:{service_id}{suffix}"
        checks.append((check_id, form))
    return checks
