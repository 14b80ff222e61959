"""Describe the JSON form of msgspec structs."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from itertools import pairwise

import msgspec
from msgspec import inspect as types

from docgen.reference.markdown import code, prose, table

_NAMES = {
    types.AnyType: "any",
    types.BoolType: "boolean",
    types.FloatType: "number",
    types.IntType: "integer",
    types.NoneType: "null",
    types.StrType: "string",
}


class Structs:
    """Describes types, and collects the structs that the descriptions link to."""

    def __init__(self) -> None:
        self.linked: dict[str, type] = {}

    def link(self, cls: type) -> str:
        """Return a link to the section of a struct."""
        name = cls.__name__
        assert self.linked.setdefault(name, cls) is cls, f"Two structs are named {name}."
        return f"[{name}](#{name.lower()}-object)"

    def table(self, cls: type, *, has_defaults: bool) -> str:
        """Return the table of a struct's fields."""
        return table(("Field", "Type", "Default", "Description"), self._rows(cls, has_defaults))

    def _rows(self, cls: type, has_defaults: bool) -> Iterator[tuple[str, str, str, str]]:
        struct = types.type_info(cls)
        assert isinstance(struct, types.StructType)
        assert not struct.array_like, f"{cls.__name__} is not encoded as an object."
        if struct.tag_field:
            yield code(struct.tag_field), code(struct.tag), "Required", "The kind of item."
        for field in struct.fields:
            schema = getattr(field.type, "extra_json_schema", None) or {}
            text = _docstrings(cls).get(field.name) or schema.get("description", "")
            name = field.encode_name
            default = _default(field) if has_defaults else ""
            yield code(name), self._type(field.type), default, prose(text.replace("None", "null"))

    def _type(self, kind: types.Type) -> str:
        match kind:
            case types.Metadata():
                return self._type(kind.type)
            case types.StructType():
                return self.link(kind.cls)
            case types.LiteralType():
                return ", ".join(code(value or '""') for value in sorted(kind.values))
            case types.UnionType():
                return " or ".join(map(self._type, kind.types))
            case types.CollectionType():
                return f"array of {self._type(kind.item_type)}"
            case types.TupleType():
                return f"array ({', '.join(map(self._type, kind.item_types))})"
            case types.DictType():
                return f"map of {self._type(kind.value_type)}"
            case _:
                return _NAMES[type(kind)]


def _default(field: types.Field) -> str:
    if field.required:
        return "Required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return code(msgspec.json.encode(value).decode())


@cache
def _docstrings(cls: type) -> dict[str, str]:
    """Return the description of each field, from its docstring or from the Attributes section."""
    if cls is msgspec.Struct:
        return {}
    section = inspect.cleandoc(cls.__doc__ or "").partition("Attributes:")[2]
    texts = dict(re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE))
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = text
    return _docstrings(cls.__bases__[0]) | texts
