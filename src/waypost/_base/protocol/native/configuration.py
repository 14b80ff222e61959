"""The request and the response of ``waypost apply``, ``diff`` and ``export``, and their rules.

An error about one entry starts with that entry's ``key_text``, so that a client can add the file.
"""

import re
from typing import Final, Literal
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants, list_error, validate_identity
from waypost._base.protocol.access.trust_rules import TrustRule, validate_trust_rule
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, validate_call_settings
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import (
    WEBHOOKS,
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryChange,
)
from waypost._base.protocol.native.programs import REPLICAS_MAX
from waypost._base.protocol.routing.rollout_plan import RolloutPlan, validate_plan
from waypost.errors import Invalid
from waypost.model import validate_namespace, validate_service
from waypost.model._limits import (
    ENTRIES_MAX,
    INSTANCES_PER_SERVICE_MAX,
    SERVICE_CHARS_MAX,
    SOURCE_CHARS_MAX,
)

VARIABLE_PATTERN: Final = "^[A-Za-z_][A-Za-z0-9_]{0,127}$"

# A part of a path that looks generated, like the keys of Slack, Discord and Teams, or a UUID. It
# has 32 word characters or hyphens in a run that includes a digit, or 20 letters or digits in a run
# that includes a digit or an uppercase letter.
_RANDOM_SEGMENT: Final = re.compile(r"(?=[\w-]*\d)[\w-]{32}|(?=[^\W_]*[\dA-Z])[^\W_]{20}")


class ConfigurationRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to compare, apply or export a configuration."""

    action: Literal["diff", "apply", "export"]
    configuration: Apply  # The wanted entries. An export uses only `namespace`, to select entries.
    anyway: bool = False  # Whether to proceed even if the changes would cut off clients.


class ConfigurationResult(msgspec.Struct, frozen=True, array_like=True):
    """The differences between a configuration and the registry, or the entries of an export."""

    changes: list[EntryChange]

    # The entries in `changes` as they were stored before the request, without secret URLs.
    stored: Apply

    warnings: list[str] = []
    # For `diff`, the error that lists the clients that the changes would cut off, or "".
    refusal: str = ""

    # For `apply`, the services whose enforcement of mutual TLS it has switched on.
    enforced: list[str] = []


def validate_source(source: object) -> str:
    """Return the name of a source, or raise ``Invalid``."""
    if isinstance(source, str) and 0 < len(source) <= SOURCE_CHARS_MAX and source.isprintable():
        return source
    raise Invalid(
        f'The source is invalid. Write source = "NAME" with 1 to {SOURCE_CHARS_MAX} characters.',
        field="source",
    )


def validate_header(configuration: Apply) -> None:
    """Raise ``Invalid`` if a configuration has too many entries, or its source is malformed."""
    validate_source(configuration.source)
    namespace = configuration.namespace
    if namespace and validate_namespace(namespace) != namespace:
        raise Invalid("The namespace has uppercase letters. Use lowercase.", field="namespace")
    count = configuration.count
    if count > ENTRIES_MAX:
        raise Invalid(
            f"The configuration has {count} entries, but the limit is {ENTRIES_MAX}. Divide it "
            "into directories, and apply each one.",
            field="configuration",
        )


def validate_entry(name: str, entry: Entry) -> tuple[str, Entry]:
    """Return an entry and its name in their canonical form, or raise ``Invalid``."""
    match entry:
        case DeclaredService():
            name = _validate_name(name)
            entry = _validate_service(entry)
        case DeclaredWorker():
            name = _validate_name(name)
            _validate_minimum(entry.min_instances, REPLICAS_MAX)
        case DeclaredJob():
            name = _validate_name(name)
        case Grants():
            entry = validate_identity(name, entry)
        case TrustRule():
            validate_fields(entry)  # This bounds the work for the globs.
            claims = tuple(sorted(set(entry.globs)))
            entry = replace(entry.without_catalog_state, name=name, claims=claims)
            validate_trust_rule(entry)

    validate_fields(entry)
    return name, entry


def _validate_name(name: str) -> str:
    service = validate_service(name)
    if len(service) > SERVICE_CHARS_MAX:
        problem = f"is longer than {SERVICE_CHARS_MAX} characters. Shorten it."
    elif "*" in service:
        problem = "is a pattern. Declare each service by its name."
    else:
        return service
    raise Invalid(f"The name {problem}", field="name")


def _validate_minimum(minimum: int, limit: int) -> None:
    if not 0 <= minimum <= limit:
        raise Invalid(
            f"The minimum is out of range. Use 0 to {limit} instances.", field="min_instances"
        )


def _validate_service(service: DeclaredService) -> DeclaredService:
    _validate_minimum(service.min_instances, INSTANCES_PER_SERVICE_MAX)
    if service.calls == NO_CALL_SETTINGS:
        service = replace(service, calls=None)
    elif service.calls is not None:
        try:
            validate_call_settings(service.calls)
        except Invalid as error:
            # Name the table too, because a rollout plan also has a field for a deadline.
            raise Invalid(error.message, field=f"calls.{error.field}") from None

    needs_plan = service.rollout is not None or service.automatic or service.variables
    if not needs_plan:
        return service.as_written

    plan = service.rollout or RolloutPlan()
    validate_plan(plan)
    for witness in plan.witnesses:
        if "," in witness:
            raise list_error("witnesses", witness)

    for field, variable in service.variables.items():
        if field not in WEBHOOKS or not re.fullmatch(VARIABLE_PATTERN, variable):
            raise Invalid(
                "The value is not the name of an environment variable. Use a name such as "
                "NOTIFY_URL, without '$'.",
                field=f"{field}_env",
            )

    for field in WEBHOOKS:
        if field not in service.variables and _may_hold_secret(getattr(plan, field)):
            raise Invalid(
                "The URL may hold a secret, which must not be stored in a file. Put the URL into "
                f"an environment variable, and name that variable in {field}_env.",
                field=field,
            )

    return replace(service.as_written, rollout=plan)


def _may_hold_secret(url: str) -> bool:
    try:
        parts = urlsplit(url)
    except ValueError:
        return True
    return bool("@" in parts.netloc or parts.query or _RANDOM_SEGMENT.search(parts.path))


decode_configuration_request = msgspec.msgpack.Decoder(ConfigurationRequest).decode
decode_configuration_result = msgspec.msgpack.Decoder(ConfigurationResult).decode
