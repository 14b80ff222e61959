"""Inspect the public API. Run as a program, it prints the contents of ``public_api.txt``."""

import ast
import inspect
import pkgutil
import textwrap
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from typing import Any, Literal, get_args, get_origin, get_type_hints

import httpx2

import waypost
import waypost.testing

MODULES = ("balance", "errors", "model", "simple", "testing", "testing.plugin")
PROTOCOL_METHODS = ("__enter__", "__aenter__", "__await__", "__next__", "__anext__")
RETURNED_ONLY = {
    *("Connector", "Registry", "PendingRegistration", "Registration", "Service", "ServiceCall"),
    *("Endpoint", "Watch", "BlockingRegistry", "BlockingRegistration", "BlockingService"),
    *("BlockingCall", "BlockingWatch", "TemporaryRegistry", "AsyncTemporaryRegistry", "Clock"),
    *("AsyncClock", "Lock", "Settings", "BlockingSettings", "KeyWatch", "BlockingKeyWatch"),
}
"""Users never instantiate these classes, so their constructors are not public."""


def submodules(package: str) -> Iterator[str]:
    """Yield the names of the public modules below a package."""
    for module in pkgutil.iter_modules(import_module(package).__path__, f"{package}."):
        if "._" not in module.name:
            yield module.name
            if module.ispkg:
                yield from submodules(module.name)


def exports() -> Iterator[tuple[str, Any]]:
    """Yield the qualified name and the value of everything that a public module exports."""
    names = ["waypost", *(f"waypost.{name}" for name in MODULES)]
    for module in map(import_module, [*names, *submodules("waypost.integrations")]):
        for name in sorted(module.__all__):
            yield f"{module.__name__}.{name}", getattr(module, name)


def _is_ours(value: object) -> bool:
    return inspect.isclass(value) and value.__module__.startswith("waypost")


@cache  # Finding the source of a class parses its whole module.
def _members(cls: type) -> dict[str, Callable[..., Any] | None]:
    """Map each public member to its function, or to None if it is a plain attribute."""
    members: dict[str, Any] = {}
    for base in filter(_is_ours, reversed(cls.__mro__)):
        members |= dict.fromkeys(inspect.get_annotations(base))
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(base)))):
            match node:
                case ast.Attribute(value=ast.Name("self"), ctx=ast.Store()):
                    members[node.attr] = None
        for name, value in vars(base).items():
            members[name] = (
                value if inspect.isfunction(value) or isinstance(value, property) else None
            )
    special = PROTOCOL_METHODS if cls.__name__ in RETURNED_ONLY else (*PROTOCOL_METHODS, "__init__")
    return {name: members[name] for name in sorted(members) if name[0] != "_" or name in special}


def _parameters(function: object) -> str:
    if not inspect.isfunction(function):
        return ""
    signature = inspect.signature(function)
    parameters = [
        parameter.replace(annotation=parameter.empty, default=parameter.empty)
        for parameter in signature.parameters.values()
        if parameter.name != "self"
    ]
    return str(inspect.Signature(parameters))


def describe() -> Iterator[str]:
    """Yield a line for each export, and for each member of a class at its first export."""
    described: set[type] = set()
    for name, value in exports():
        yield name + _parameters(value)
        if _is_ours(value) and value not in described:
            described.add(value)
            for member, function in _members(value).items():
                yield f"    {member}{_parameters(function)}"


def functions() -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the public functions, methods and constructors.

    Protocol methods, and constructors without a docstring, are covered by the class docstring.
    """
    for name, value in exports():
        if inspect.isfunction(value):
            yield name, value
        elif _is_ours(value):
            for member, function in _members(value).items():
                if inspect.isfunction(function) and (member[0] != "_" or function.__doc__):
                    yield f"{name}.{member}", function


def _own_fields(cls: type) -> type:
    """Copy a class's annotations without its bases, whose own may not resolve at run time."""
    return type(
        "Fields",
        (),
        {"__annotations__": inspect.get_annotations(cls), "__module__": cls.__module__},
    )


def annotations() -> Iterator[tuple[str, object]]:
    """Yield each annotation of the public functions, methods, properties and fields."""
    type_checking_imports = {
        "httpx2": httpx2,
        "HookOptions": waypost.asgi.HookOptions,
        "BlockingRegistry": waypost.BlockingRegistry,
        "Registry": waypost.Registry,
        "RegistryContext": waypost.testing.RegistryContext,
    }
    for name, value in exports():
        annotated = [value] if inspect.isfunction(value) else []
        if _is_ours(value):
            annotated += map(_own_fields, filter(_is_ours, value.__mro__))
            annotated += (getattr(each, "fget", each) for each in _members(value).values() if each)
        for owner in annotated:
            for key, hint in get_type_hints(owner, localns=type_checking_imports).items():
                if key[0] != "_":
                    yield name, hint


def unexported_types(hint: object, exported: list[object]) -> Iterator[object]:
    """Yield Waypost's classes and the literal types within an annotation that are not exported."""
    if hint in exported:
        return
    if _is_ours(hint) or get_origin(hint) is Literal:
        yield hint
    # The parameters of a Callable are a list.
    for argument in hint if isinstance(hint, list) else get_args(hint):
        yield from unexported_types(argument, exported)


if __name__ == "__main__":
    print(*describe(), sep="\n")
