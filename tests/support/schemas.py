"""Describe the encoded types of a build, and compare them with those of a release.

A release runs this file as a script, which prints its description. The file may therefore import
only the standard library and msgspec.
"""

import importlib
import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import inspect

Schema = dict[str, Any]
"""One type. Its ``kind`` is the name of a class of ``msgspec.inspect``."""

_STORED: Final = (
    "LogBatch",
    "Frame",
    "EntryChanges",
    "Transacted",
    "Epoch",
    "Proposed",
    "DirectoryIdentity",
    "Current",
)
"""The outermost types in the log, snapshots, backups, data directories and etcd."""
_FORMER_NAMES: Final = {"_Payload": "Frame"}
_STORING_MODULES: Final = (
    "**/native/commands.py",
    "_consensus/core/epoch.py",
    "_server/catalog/**/*.py",
    "_server/cluster/data_directory.py",
    "_server/cluster/directory_identity.py",  # In 1.0.0.
    "_server/engine/etcd/layout.py",
)
_NODE_PACKAGES: Final = ("_server", "_consensus")


def describe() -> Schema:
    """Describe the build that this process imports.

    ``stored`` and ``messages`` have the types by name. ``responses`` names the messages that a
    client decodes, and ``requests`` those that a node decodes.
    """
    package = Path(importlib.import_module("waypost").__path__[0])
    protocol = "_base/protocol" if (package / "_base").exists() else "_protocol"  # Up to 1.1
    structs: Schema = {}

    stored = {}
    for defined_name, value in _definitions(package, *_STORING_MODULES):
        name = _FORMER_NAMES.get(defined_name, defined_name)
        if name in _STORED:
            stored[name] = _schema_of(inspect.type_info(value), structs)
    assert set(stored) == set(_STORED), f"Update _STORING_MODULES for {set(_STORED) - set(stored)}."

    messages: dict[str, list[Schema]] = {}
    for name, value in _definitions(package, f"{protocol}/**/*.py", "model/*.py"):
        decoder = getattr(value, "__self__", None)
        if isinstance(decoder, msgspec.msgpack.Decoder | msgspec.json.Decoder):
            decoded: Any = decoder.type
        elif isinstance(value, type) and issubclass(value, msgspec.Struct):
            decoded = value
        else:
            continue
        schema = _schema_of(inspect.type_info(decoded), structs)
        if schema not in messages.setdefault(name, []):
            messages[name].append(schema)

    read_by_clients = set[str]()
    read_by_nodes = set[str]()
    for path in package.rglob("*.py"):
        folder = path.relative_to(package).parts[0]
        if not path.is_relative_to(package / protocol):
            readers = read_by_nodes if folder in _NODE_PACKAGES else read_by_clients
            readers.update(_decoded_names(path.read_text()))

    return {
        "newest": importlib.import_module(f"waypost.{protocol.replace('/', '.')}.versions").NEWEST,
        "structs": structs,
        "stored": stored,
        "messages": messages,
        "responses": sorted(read_by_clients & set(messages)),
        "requests": sorted(read_by_nodes & set(messages)),
    }


def _definitions(package: Path, *patterns: str) -> Iterator[tuple[str, Any]]:
    for pattern in patterns:
        for path in sorted(package.glob(pattern)):
            parts = path.relative_to(package.parent).with_suffix("").parts
            module = importlib.import_module(".".join(parts).removesuffix(".__init__"))
            yield from vars(module).items()


def _decoded_names(source: str) -> list[str]:
    """Return the decoders that a module calls, and the types that it passes to ``decode``."""
    decoders = re.findall(r"\bdecode_\w+", source)
    return decoders + re.findall(r"\btype=(?:list\[)?(?:\w+\.)?([A-Z]\w+)", source)


def _schema_of(info: inspect.Type, structs: Schema) -> Schema:
    """Describe a type, and add the structs that it contains to ``structs``."""
    if isinstance(info, inspect.Metadata):
        schema = _schema_of(info.type, structs)
        if since := (info.extra or {}).get("since"):
            return schema | {"since": since, "is_annotated": True}
        return schema

    if isinstance(info, inspect.StructType):
        name = f"{info.cls.__module__}.{info.cls.__qualname__}"
        if name not in structs:
            structs[name] = {}  # The struct may contain itself.
            structs[name] = _struct_schema(info, structs)
        since = getattr(info.cls, "SINCE_VERSION", 1)
        return {"kind": "Struct", "struct": name, "tag": info.tag, "since": since}

    if isinstance(info, inspect.UnionType):
        return {"kind": "Union", "members": [_schema_of(member, structs) for member in info.types]}
    if isinstance(info, inspect.LiteralType):
        members = [{"kind": "Literal", "value": value} for value in info.values]
        return {"kind": "Union", "members": members}

    if isinstance(info, inspect.CollectionType):  # Lists, sets and tuples have the same encoding.
        kind, items = "Array", [info.item_type]
    elif isinstance(info, inspect.TupleType):
        kind, items = "Tuple", list(info.item_types)
    elif isinstance(info, inspect.DictType):
        kind, items = "Map", [info.key_type, info.value_type]
    elif isinstance(info, inspect.NamedTupleType):
        kind, items = "Tuple", [item.type for item in info.fields]
    else:
        kind, items = type(info).__name__.removesuffix("Type"), []

    limits = {}
    for limit in ("gt", "ge", "lt", "le", "min_length", "max_length", "pattern"):
        if getattr(info, limit, None) is not None:
            limits[limit] = getattr(info, limit)
    return {"kind": kind, "items": [_schema_of(item, structs) for item in items], "limits": limits}


def _struct_schema(info: inspect.StructType, structs: Schema) -> Schema:
    fields = []
    for item in info.fields:
        default = item.default
        if item.default_factory is not msgspec.NODEFAULT:
            default = item.default_factory()
        fields.append(
            {
                "name": item.encode_name,
                "type": _schema_of(item.type, structs),
                "is_required": item.required,
                "default": _describe_default(default),
            }
        )
    return {
        "fields": fields,
        "is_positional": info.array_like,
        "is_closed": info.forbid_unknown_fields,
        "omits_defaults": info.cls.__struct_config__.omit_defaults,
    }


def _describe_default(default: object) -> str:
    """Describe a default. That of a struct type lists only what differs from its own defaults."""
    if not isinstance(default, msgspec.Struct):
        return repr(default)
    changed = []
    for item in msgspec.structs.fields(default):
        value = getattr(default, item.name)
        if value and value != item.default:
            changed.append(f"{item.encode_name}={_describe_default(value)}")
    return f"({', '.join(changed)})"


def stored_differences(release: Schema, current: Schema) -> list[str]:
    """List what has changed in the stored types without a cluster version above the release's."""
    comparison = _Comparison(release, current, "stored")
    for name, schema in release["stored"].items():
        comparison.compare(schema, current["stored"][name], name)
    return sorted(comparison.problems)


def message_differences(release: Schema, current: Schema, role: str) -> list[str]:
    """List the changes that break a release's client. ``role`` is "responses" or "requests"."""
    problems = set[str]()
    for name in release[role]:
        for schema in release["messages"][name]:
            # Two modules may use the same name, and a type may move to another module.
            attempts = []
            for candidate in current["messages"].get(name, []):
                comparison = _Comparison(release, current, role)
                comparison.compare(schema, candidate, name)
                attempts.append(comparison.problems)
            problems |= min(attempts, key=len, default={f"{name} is gone"})
    return sorted(problems)


@dataclass
class _Comparison:
    """Compares types by their encoding, so a class can be renamed or moved."""

    release: Schema
    current: Schema
    role: str
    problems: set[str] = field(default_factory=set[str])
    _seen: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])

    def compare(self, old: Schema, new: Schema, place: str) -> None:
        old_members = _members_of(old)
        new_members = _members_of(new)

        for key in old_members.keys() - new_members.keys():
            self.problems.add(f"{place} can no longer be {key}")

        for key, member in new_members.items():
            if key in old_members:
                self._compare_members(old_members[key], member, place)
            elif self.role == "responses":
                self.problems.add(f"{place} can now be {key}")
            elif self.role == "stored":
                can_be_marked = member["kind"] in ("Struct", "Literal", "None")
                if not (can_be_marked and self._is_newer(member)):
                    self.problems.add(f"{place} can now be {key}, without a new cluster version")

    def _compare_members(self, old: Schema, new: Schema, place: str) -> None:
        if self.role == "stored" and old.get("since", 1) != new.get("since", 1):
            self.problems.add(f"{place} needs another cluster version than before")

        if old["kind"] == "Struct":
            self._compare_structs(old["struct"], new["struct"])
        elif old["kind"] != "Literal":
            if old["limits"] != new["limits"] or len(old["items"]) != len(new["items"]):
                self.problems.add(f"{place} has other limits or another length")
            for old_item, new_item in zip(old["items"], new["items"], strict=False):
                self.compare(old_item, new_item, place)

    def _compare_structs(self, old_name: str, new_name: str) -> None:
        if (old_name, new_name) in self._seen:
            return
        self._seen.add((old_name, new_name))

        old = self.release["structs"][old_name]
        new = self.current["structs"][new_name]
        name = new_name.rpartition(".")[2]
        old_fields = {item["name"]: item for item in old["fields"]}
        new_fields = {item["name"]: item for item in new["fields"]}

        if old["is_positional"] != new["is_positional"]:
            self.problems.add(f"{name} has another encoding")
        if old["is_positional"] and list(new_fields)[: len(old_fields)] != list(old_fields):
            self.problems.add(f"{name} no longer begins with the fields {', '.join(old_fields)}")

        for key, before in old_fields.items():
            after = new_fields.get(key)
            if after is None:
                self.problems.add(f"{name}.{key} is gone")
                continue
            self.compare(before["type"], after["type"], f"{name}.{key}")
            # A default matters if a writer can leave the field out.
            if self.role == "responses":
                can_be_absent = new["omits_defaults"] and not after["is_required"]
            else:
                can_be_absent = not before["is_required"] or new["omits_defaults"]
            if can_be_absent and before["default"] != after["default"]:
                self.problems.add(f"{name}.{key} has another default")

        for key in new_fields.keys() - old_fields.keys():
            added = new_fields[key]
            if added["is_required"]:
                self.problems.add(f"{name}.{key} is new, and has no default")
            if old["is_closed"] and self.role != "requests":
                self.problems.add(f"{name}.{key} is new, but the release rejects unknown fields")
            if self.role == "stored" and not self._is_marked(added["type"]):
                self.problems.add(f"{name}.{key} is new, without a new cluster version")

    def _is_newer(self, schema: Schema) -> bool:
        return self.release["newest"] < schema.get("since", 1) <= self.current["newest"]

    def _is_marked(self, schema: Schema) -> bool:
        """Return True if a field's annotation, and not only its struct, has a new version."""
        return schema.get("is_annotated", False) and self._is_newer(schema)


def _members_of(schema: Schema) -> dict[str, Schema]:
    """Return the alternatives of a type, each under a name that tells how a decoder selects it."""
    if schema["kind"] == "Literal":
        return {repr(schema["value"]): schema}
    if schema["kind"] == "Struct" and schema["tag"] is not None:
        return {f"the struct with the tag {schema['tag']}": schema}
    if schema["kind"] != "Union":
        return {schema["kind"]: schema}

    members = {}
    for member in schema["members"]:
        since = max(schema.get("since", 1), member.get("since", 1))
        members |= _members_of(member | {"since": since})
    return members


if __name__ == "__main__":
    json.dump(describe(), sys.stdout)
