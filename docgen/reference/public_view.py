"""Adapt the package's source to the Python reference."""

import copy
import re
import textwrap
from collections.abc import Iterator

import griffe

_INTERNAL = ("_apps", "_cli", "_consensus", "_server")
_LITERAL_BLOCK = re.compile(r"::\n\n((?: {4}.*\n?|\n)+)")
_ATTRIBUTES = re.compile(r"\n\nAttributes:\n((?: {4}.*\n?)+)")
_ATTRIBUTE = re.compile(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", re.MULTILINE)


class PublicView(griffe.Extension):
    """Shows the API as users see it at run time."""

    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        """Rewrite the objects of the loaded package."""
        for each in list(_objects(pkg)):
            if each.docstring:
                each.docstring.value = _LITERAL_BLOCK.sub(_fenced, each.docstring.value)
            if each.is_class:
                _describe_attributes(each)
                _tidy_constructor(each)
            elif each.is_function:
                for parameter in each.parameters:
                    parameter.default = _evaluated(each, parameter.default)
            elif each.is_attribute:
                _follow_assignment(each)
                # The value that a constructor assigns is a detail of the implementation.
                is_computed = each.labels == {"instance-attribute"}
                each.value = None if is_computed else _evaluated(each, each.value)


def _objects(parent: griffe.Object) -> Iterator[griffe.Object]:
    yield parent
    for member in parent.members.values():
        if not member.is_alias and member.name not in _INTERNAL:
            yield from _objects(member)


def _fenced(block: re.Match[str]) -> str:
    return f":\n\n```python\n{textwrap.dedent(block[1]).strip()}\n```\n\n"


def _target(owner: griffe.Object, expression: object) -> griffe.Object | None:
    """Return the object in the package that an expression names, or None."""
    if not isinstance(expression, griffe.ExprName | griffe.ExprAttribute):
        return None
    try:
        target = owner.modules_collection[expression.canonical_path]
        return target.final_target if target.is_alias else target
    except KeyError, griffe.AliasResolutionError:
        return None


def _describe_attributes(cls: griffe.Class) -> None:
    """Move the Attributes section to the members, which would otherwise be listed twice."""
    if cls.docstring and (section := _ATTRIBUTES.search(cls.docstring.value)):
        texts = dict(_ATTRIBUTE.findall(section[1]))
        if texts.keys() <= cls.members.keys():
            cls.docstring.value = cls.docstring.value.replace(section[0], "\n")
            for name, text in texts.items():
                cls[name].docstring = griffe.Docstring(" ".join(text.split()), parent=cls[name])


def _tidy_constructor(cls: griffe.Class) -> None:
    """Describe a constructor's parameters once, or hide it if users do not call it."""
    constructor = cls.all_members.get("__init__")
    if constructor and constructor.docstring and "Args:" in constructor.docstring.value:
        if cls.docstring:
            cls.docstring.value = cls.docstring.value.partition("\n\nArgs:")[0]
    elif not (cls.docstring and "Args:" in cls.docstring.value):
        cls.members.pop("__init__", None)


def _evaluated(owner: griffe.Object, expression: object) -> object:
    """Replace the names of constants, which are private, with their values."""
    if (constant := _target(owner, expression)) and constant.is_attribute:
        return _evaluated(owner, constant.value)
    if isinstance(expression, griffe.ExprAttribute):  # A default value, as in ``_PLAN.steps``.
        instance = _target(owner, expression.first)
        call = instance.value if instance and instance.is_attribute else None
        if isinstance(call, griffe.ExprCall) and not call.arguments:
            cls = _target(instance, call.function)
            if cls and (field := cls.members.get(expression.last.name)) and field.is_attribute:
                return _evaluated(cls, field.value)
    if isinstance(expression, griffe.ExprBinOp) and expression.operator == "/":
        dividend = _evaluated(owner, expression.left)
        divisor = _evaluated(owner, expression.right)
        if isinstance(dividend, str) and isinstance(divisor, str):  # Griffe keeps literals as text.
            return str(float(dividend) / float(divisor))
    return expression


def _follow_assignment(attribute: griffe.Attribute) -> None:
    """Show ``name = Class`` as that class, and ``name = wrap(Class.method)`` as that method."""
    value, parent = attribute.value, attribute.parent
    is_wrapped = parent.is_class and isinstance(value, griffe.ExprCall) and value.arguments
    target = _target(attribute, value.arguments[0] if is_wrapped else value)
    if target and (target.is_function if is_wrapped else target.is_class and parent.is_module):
        shown = copy.copy(target)
        shown.name, shown.aliases = attribute.name, {}
        if is_wrapped:
            shown.labels = {"async"} if str(value.function) == "_awaited" else set()
        parent.set_member(attribute.name, shown)
