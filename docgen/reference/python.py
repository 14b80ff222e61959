"""The reference of the Python API, from the signatures and docstrings in the source."""

import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from inspect import ismodule
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

import griffe

import waypost
from docgen.reference.markdown import code, codes, fenced
from docgen.reference.public_view import PublicView

_WIDTH = 100  # A longer signature gets a line for each parameter.


class Page(NamedTuple):
    """A group of public names."""

    title: str
    summary: str
    names: str = ""
    """Names in the top-level package, in reading order."""
    modules: str = ""
    """Modules that are documented with their docstring and their exports."""


PAGES = {
    "client": Page(
        "Asyncio client",
        "Register, resolve and watch services. `async with waypost.connect()` gives a `Registry`.",
        "connect Registry Registration PendingRegistration Service ServiceCall Watch Check "
        "CheckDefinition Connector Settings KeyWatch Lock",
    ),
    "blocking": Page(
        "Blocking client",
        "The same client without asyncio. `with waypost.connect()` gives a `BlockingRegistry`.",
        "BlockingRegistry BlockingRegistration BlockingService BlockingCall BlockingWatch "
        "BlockingSettings BlockingKeyWatch",
    ),
    "serving": Page(
        "Registering servers",
        "Hooks that register a server and drain it when it stops. The hooks for aiohttp and gRPC "
        "are listed with their [clients](../python/calling.md).",
        "instrument",
        modules="asgi wsgi gunicorn celery",
    ),
    "calling": Page(
        "Calling services",
        "Load balancing, retries and tracing for HTTP and gRPC clients.",
        "Balancer explain CallReport AttemptReport CallRequest",
        "httpx httpx2 requests urllib3 aiohttp grpc grpc.aio otel",
    ),
    "simple": Page(
        "Simple API",
        "A registry, a provider and a consumer that work with URLs.",
        "ServiceRegistry ServiceProvider ServiceConsumer RequestOptions",
    ),
    "testing": Page(
        "Testing",
        "A temporary registry and its pytest fixtures.",
        modules="testing testing.plugin",
    ),
    "values": Page(
        "Values",
        "The data that the client accepts and returns.",
        "Instance Record Change Key ResolveResult ServiceList ServiceSummary Drained Checked "
        "CheckState LoadReport Choice Candidate Split SplitList Rollout RolloutPlan "
        "WatchEvent RolloutStatus RolloutList VersionFigures InstanceOverride HostDrain "
        "OverrideList NodeStatus NodeProblem SiteStatus Build Cause Silence SilenceSource "
        "AuthMode ChangeKind CheckKind CheckStatus Consistency Health HealthFilter "
        "OverrideField PolicyName RegistrationState RolloutFailureAction RolloutLabel RolloutState "
        "Role Severity Source TrafficSource",
        "model",
    ),
    "exceptions": Page(
        "Exceptions",
        "The subclasses of `WaypostError`, which are also exported by `waypost.errors`.",
        " ".join(sorted(set(import_module("waypost.errors").__all__) & set(waypost.__all__))),
        "errors",
    ),
    "balance": Page(
        "Load balancer",
        "The interface of your own policy, and a balancer for your own integration.",
        modules="balance",
    ),
}


def pages() -> dict[str, list[str]]:
    """Return the blocks of the index and of each page."""
    described: set[type] = set()
    pages = {f"python/{name}": list(_page(page, described)) for name, page in PAGES.items()}
    return {"python": list(_index()), **pages}


def _index() -> Iterator[str]:
    yield "# Python API"
    yield (
        "These pages list the whole public API. Names that start with an underscore are private. "
        "For an introduction, see [Use the registry](../registry.md)."
    )
    for name, page in PAGES.items():
        yield f"## {page.title}"
        yield page.summary.replace("../python/", "python/")
        anchors = {each: f"waypost.{each}" for each in page.names.split()}
        anchors |= {each: f"waypost{each.replace('.', '')}" for each in page.modules.split()}
        yield ", ".join(
            f"[`waypost.{each}`](python/{name}.md#{anchor})" for each, anchor in anchors.items()
        )


def _page(page: Page, described: set[type]) -> Iterator[str]:
    yield f"# {page.title}"
    yield page.summary
    for name in page.names.split():
        yield from _entry(f"waypost.{name}", _package()[name], "##")
    for name in page.modules.split():
        module = import_module(f"waypost.{name}")
        source = _package()[module.__name__.removeprefix("waypost.")]
        yield f"## waypost.{name}"
        if name != "errors":  # Its docstring is a diagram for contributors.
            yield from _docstring(source)
        # Functions and classes come before the dictionaries of their options.
        for export in sorted(module.__all__, key=lambda export: export.endswith("Options")):
            value = getattr(module, export)
            if export.endswith("Options"):  # Several integrations share these classes.
                if value in described:
                    continue
                described.add(value)
            if value is not getattr(waypost, export, None) and not ismodule(value):
                yield from _entry(f"waypost.{name}.{export}", source[export], "###")


@cache
def _package() -> Any:
    return griffe.load(
        "waypost",
        search_paths=[Path(waypost.__file__).parents[1]],
        extensions=griffe.load_extensions(PublicView),
    )


def _entry(name: str, item: Any, level: str) -> Iterator[str]:
    # Unlike the anchor of a heading, this one is the same on the site and on every Git host.
    yield f'<a id="{name}"></a>'
    yield f"{level} {name}"
    short_name = name.rpartition(".")[2]
    yield fenced(_signature(short_name, item), "python")
    yield from _docstring(item)
    if not item.is_class:
        return

    is_error = issubclass(resolve_name(name), Exception)
    if is_error and item.bases:
        yield f"It is a subclass of {codes(item.bases)}."
    # Some public classes have private bases.
    members = item.members if is_error else item.all_members
    if "__init__" in members:
        yield from _docstring(members["__init__"])
    public = {key: each for key, each in members.items() if not key.startswith("_")}
    yield "\n".join(
        _bullet(code(_signature(key, each)), each.docstring.value if each.docstring else "")
        for key, each in public.items()
        if each.is_attribute
    )
    for key, each in public.items():
        if each.is_function:
            yield f"{level}# {short_name}.{key}"
            yield fenced(_signature(key, each), "python")
            yield from _docstring(each)


def _signature(name: str, item: Any) -> str:
    if not item.is_attribute and item.type_parameters:
        name += f"[{', '.join(each.name for each in item.type_parameters)}]"
    if item.is_type_alias:
        return f"type {name} = {item.value}"
    if item.is_attribute:
        return _declaration(name, item.annotation, item.value)
    if item.is_class:
        constructor = item.all_members.get("__init__")
        if not constructor:
            return f"class {name}"
        start, parameters, end = f"class {name}", constructor.parameters, ""
    else:
        start = f"{'async ' * ('async' in item.labels)}def {name}"
        parameters, end = item.parameters, f" -> {item.returns}" if item.returns else ""

    parts: list[str] = []
    for each in parameters:
        stars = {"var_positional": "*", "var_keyword": "**"}.get(each.kind.name, "")
        if each.kind.name == "keyword_only" and not any(part[0] == "*" for part in parts):
            parts.append("*")
        if each.name not in {"self", "cls"}:
            default = None if stars else each.default
            parts.append(_declaration(stars + each.name, each.annotation, default))
    line = f"{start}({', '.join(parts)}){end}"
    if len(line) <= _WIDTH:
        return line
    return f"{start}(\n{''.join(f'    {part},\n' for part in parts)}){end}"


def _declaration(name: str, annotation: object, value: object) -> str:
    return name + (f": {annotation}" if annotation else "") + (f" = {value}" if value else "")


def _docstring(item: Any) -> Iterator[str]:
    if not item.docstring:
        return
    for section in item.docstring.parse(
        "google", returns_multiple_items=False, returns_named_value=False, warnings=False
    ):
        title = section.title or section.kind.value.capitalize()
        match section.kind.value:
            case "text":
                yield _markdown(section.value)
            case "admonition":
                yield f"**{title}:** {_markdown(section.value.description)}"
            case "returns" | "yields":
                yield f"**{title}:** {_markdown(section.value[0].description)}"
            case _:
                yield f"**{title}:**"
                yield "\n".join(
                    _bullet(code(getattr(each, "name", each.annotation)), each.description)
                    for each in section.value
                )


def _bullet(term: str, description: str) -> str:
    return f"- {term}: {_markdown(' '.join(description.split()))}".removesuffix(": ")


def _markdown(text: str) -> str:
    return re.sub(r"(?<!`)``(?!`)", "`", text)
