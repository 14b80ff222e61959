"""The reference of the Python API.

These pages contain only directives. mkdocstrings replaces them with the docstrings when the site is
built. The index is plain Markdown, so it can also be read in the repository.
"""

from collections.abc import Iterator
from importlib import import_module
from inspect import ismodule
from pkgutil import resolve_name
from typing import NamedTuple

import waypost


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
        "CheckDefinition Connector",
    ),
    "blocking": Page(
        "Blocking client",
        "The same client without asyncio. `with waypost.connect()` gives a `BlockingRegistry`.",
        "BlockingRegistry BlockingRegistration BlockingService BlockingCall BlockingWatch",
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
        "Instance Record Change ResolveResult ServiceList ServiceSummary Drained Checked "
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
        "For an introduction, see [the Python client](../integrations/python-client.md)."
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
    yield from (_entry(f"waypost.{name}") for name in page.names.split())
    for name in page.modules.split():
        module = import_module(f"waypost.{name}")
        yield f"## waypost.{name}"
        if name != "errors":  # Its docstring is a diagram for contributors.
            yield _directive(module.__name__, members="false", show_root_heading="false")
        # Functions and classes come before the dictionaries of their options.
        for export in sorted(module.__all__, key=lambda export: export.endswith("Options")):
            value = getattr(module, export)
            if export.endswith("Options"):  # Several integrations share these classes.
                if value in described:
                    continue
                described.add(value)
            if value is not getattr(waypost, export, None) and not ismodule(value):
                yield _entry(f"waypost.{name}.{export}", heading_level="3")


def _entry(name: str, **options: str) -> str:
    value = resolve_name(name)
    if isinstance(value, type) and issubclass(value, Exception):
        options |= {"inherited_members": "false", "show_bases": "true"}
    return _directive(name, **options)


def _directive(name: str, **options: str) -> str:
    lines = "".join(f"\n      {option}: {value}" for option, value in options.items())
    return f"::: {name}\n    options:{lines}" if lines else f"::: {name}"
