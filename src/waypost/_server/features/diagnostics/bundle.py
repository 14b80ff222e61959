"""Build one node's part of the file that ``waypost doctor --bundle`` writes.

The file is meant to be published, so it is built from an allow list. It has numbers, positions in
the code, and the names in ``_PUBLIC`` and in the labels of the node's own metrics. It has no free
text, because the message of a problem or an exception may quote a URL or the output of a check.
"""

import asyncio
import sys
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Final, cast
lazy import platform

import msgspec

from waypost._base.protocol.native import wire
from waypost._server.registry.auth.principals import require_request
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.chunking import cooperatively

# The text fields that are included, by the path of their struct.
_PUBLIC: Final = {
    "settings": ("host", "apis", "without", "datacenter"),
    "settings.node": ("name", "address", "engine"),
    "status": ("node", "version", "cluster", "engine", "role", "leader", "members", "mode"),
    "status.problems": ("kind", "severity", "subject"),
    "status.sites": ("site",),
    "recent_problems.problem": ("kind", "severity", "subject"),
    "members": ("name", "address", "role"),
    "consensus": ("node", "kind", "other"),
}
# The compiled dependencies, whose behavior differs most between versions.
_LIBRARIES: Final = ("msgspec", "uvloop", "httptools", "cryptography", "grpc")


async def node_bundle(registry: NodeRegistry, config: msgspec.Struct | None) -> dict[str, object]:
    """Describe the node to an admin, without contacting any other node."""
    require_request(wire.BACKUP, "create a bundle")
    node = registry.node
    parts: dict[str, object] = {
        "settings": config,
        "status": registry.status(),
        "recent_problems": node.problems.recent(node.clock()),
        "members": node.peers.members(),
        "consensus": list(node.engine.trace.events),
    }

    libraries = {name: getattr(sys.modules.get(name), "__version__", None) for name in _LIBRARIES}
    system = f"{platform.system()} {platform.release()} {platform.machine()}"
    threads = sys._current_frames().values()  # pyright: ignore[reportPrivateUsage]
    stacks = [_positions(traceback.walk_stack(frame))[::-1] for frame in threads]  # Caller first.

    tasks = Counter[tuple[str, ...]]()
    async for task in cooperatively(asyncio.all_tasks()):
        tasks[_positions(_awaiting(task.get_coro()))] += 1

    return {
        "versions": {"python": sys.version, "system": system, **libraries},
        **{name: _public(part, name) for name, part in parts.items()},
        "metrics": {metric.name: metric.samples for metric in registry.metrics.collect()},
        "threads": stacks,
        "tasks": [{"count": count, "stack": stack} for stack, count in tasks.most_common()],
    }


def _public(value: object, path: str) -> object:
    """Return the numbers and public fields in a value. Of the rest, show only whether it is set."""
    if isinstance(value, msgspec.Struct):
        public_names = _PUBLIC.get(path, ())
        fields = dict[str, object]()
        for name, field in msgspec.structs.asdict(value).items():
            fields[name] = field if name in public_names else _public(field, f"{path}.{name}")
        return fields

    if isinstance(value, list):
        return [_public(item, path) for item in cast("list[object]", value)]
    if isinstance(value, int | float):
        return value
    return "(omitted)" if value else None


def _awaiting(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of a chain of coroutines. ``Task.get_stack`` returns only the first one."""
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await


def _positions(frames: Iterable[tuple[FrameType, int]]) -> tuple[str, ...]:
    return tuple(
        f"{frame.f_globals.get('__name__')}:{line} {frame.f_code.co_qualname}"
        for frame, line in frames
    )
