"""The reference of the HTTP API."""

from collections.abc import Iterator

from docgen.reference.fields import Structs
from docgen.reference.markdown import code, codes, fenced, paragraphs, prose, table
from waypost._base.protocol.calls.service_hosts import DOMAINS
from waypost._server.api.http_server.connection import IDLE_MS
from waypost._server.api.http_server.hosts import PRIVATE_DOMAINS
from waypost._server.api.rest.bodies import ChangeEvent
from waypost._server.api.rest.errors import PROBLEM_TYPE, Problem
from waypost._server.api.rest.openapi import Operation, Parameter
from waypost._server.api.rest.routes import SECTIONS
from waypost.model import _limits

_INTRODUCTION = """\
# HTTP API

A node serves this API on port 8500, and over HTTPS on port 8501. `/openapi.json` describes it in
OpenAPI 3.1. For examples, see [Use the HTTP API](../integrations/http.md).

- **Bodies** are JSON, regardless of the `Content-Type`. An unknown field or parameter is an error.
- **Service names** are case-insensitive. A name can have a namespace, as in
  `/api/v1/services/team-a/orders`. For compatibility with all clients, use only letters, digits and
  inner hyphens. A name without a namespace is in the token's
  [default namespace](apis/index.md#default-namespaces), if it has one.
- **Permissions** apply to a [secured registry](../how-to/security.md). Send the token in the header
  `Authorization: Bearer TOKEN`, and use HTTPS from other machines. The grant `admin` allows every
  request.
- **Limits** are {body_kib:,} KiB for the body, {head_kib} KiB for the headers and {url_kib} KiB for
  the URL. Idle connections are closed after {idle_s} seconds.
- **An instance** can have an id of up to {limits.ID_CHARS_MAX} characters and a weight of up to
  {limits.WEIGHT_MAX:,}. It can have {limits.TAGS_MAX:,} tags, {limits.PORTS_MAX} named ports and
  {limits.META_PAIRS_MAX} metadata values of {limits.META_VALUE_CHARS_MAX} characters each."""
_HOST_NAMES = """\
## Accepted host names

To prevent DNS rebinding, a request without a token fails with `unknown-host` unless its `Host`
header is one of these:

- An IP address, or a name without a dot
- A name under {domains}
- The machine's host name, or a name in `--advertise` or `--public-name`

In Kubernetes, for example, `waypost.prod.svc` works, but `waypost.prod` needs `--public-name`.

Tenants can control many of these names, so the grants of the identity `local` apply only with
`localhost`, an IP address, the machine's host name or a configured name."""


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    structs = Structs()
    yield _INTRODUCTION.format(
        limits=_limits,
        body_kib=_limits.BODY_BYTES_MAX >> 10,
        head_kib=_limits.HEAD_BYTES_MAX >> 10,
        url_kib=_limits.URL_BYTES_MAX >> 10,
        idle_s=IDLE_MS // 1000,
    )
    for title, operations in SECTIONS.items():
        yield f"## {title}"
        for operation in operations:
            yield from _operation(operation, structs)
    yield "## Errors"
    yield (
        f"An error is an RFC 9457 problem document with the content type `{PROBLEM_TYPE}`, unless "
        "the node ends the connection because the request is not valid HTTP or was interrupted. "
        "[Errors](errors.md) explains each code."
    )
    yield structs.table(Problem, has_defaults=False)
    yield _HOST_NAMES.format(domains=codes((*PRIVATE_DOMAINS, *DOMAINS)))
    yield "## Objects"
    yield (
        "A response may omit a field that is empty, zero or false. A name that ends in `_ms` is a "
        "duration or a Unix time in milliseconds, and other durations are in seconds. A `revision` "
        "is a position in the registry's log, which increases with every change."
    )
    yield from _objects(structs)


def _operation(operation: Operation, structs: Structs) -> Iterator[str]:
    yield f"### {operation.summary}"
    yield fenced(f"{operation.method} {operation.path}")
    yield operation.description.replace(ChangeEvent.__name__, structs.link(ChangeEvent))
    responses = (
        f"{status} with {_content(kind, structs)}" for status, kind in operation.responses.items()
    )
    yield f"- Permission: {operation.access.value}\n- Response: {', or '.join(responses)}."
    yield table(
        ("Query parameter", "Default", "Description"), map(_parameter, operation.parameters)
    )
    if operation.body is not None:
        is_optional = " (optional)" if operation.is_body_optional else ""
        yield f"**Body**{is_optional}: {prose(operation.body.__doc__ or '')}"
        yield structs.table(operation.body, has_defaults=True)


def _content(kind: type | str | None, structs: Structs) -> str:
    if kind is None:
        return "no body"
    return code(kind) if isinstance(kind, str) else structs.link(kind)


def _parameter(parameter: Parameter) -> tuple[str, str, str]:
    schema, text = parameter.schema, prose(parameter.description)
    if "enum" in schema:
        text += f" One of {codes(schema['enum'])}."
    if parameter.is_repeatable:
        text += " Can be repeated."
    default = code(schema["default"]) if "default" in schema else ""
    return code(parameter.name.replace("*", "KEY")), default, text


def _objects(structs: Structs) -> Iterator[str]:
    """Describe each linked struct, including those that only other structs link to."""
    tables: dict[str, str] = {}
    while missing := structs.linked.keys() - tables.keys():
        cls = structs.linked[name := missing.pop()]
        is_request = cls.__struct_config__.forbid_unknown_fields
        tables[name] = structs.table(cls, has_defaults=is_request)
    for name in sorted(tables):
        yield f"### {name} object"
        yield from map(prose, paragraphs(structs.linked[name].__doc__))
        yield tables[name]
