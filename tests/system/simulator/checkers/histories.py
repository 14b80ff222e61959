"""Generate linearizable histories from a known order, for testing the checkers."""

import random
from collections.abc import Hashable
from itertools import permutations
from typing import Any

from simulator.checkers.models import UNKNOWN, Model
from simulator.checkers.operations import Operation

HEALTHS = ("passing", "critical", "draining")


def op(
    client: str,
    kind: str,
    *args: str,
    result: Any = "ok",
    at: tuple[int, int | None] = (0, 1),
    index: int | None = None,
    key: str = "web",
    **more: Any,
) -> Operation:
    return Operation(client, key, kind, args, result, at[0], at[1], index, **more)


def random_history(
    seed: int, *, count: int, clients: int, instances: int = 3, keys: int = 1, reads: float = 0.5
) -> list[Operation]:
    """Return a history in which each operation takes effect between its call and its return."""
    rng = random.Random(seed)
    names = [f"c{n}" for n in range(clients)]
    free_at = dict.fromkeys(names, 0)
    state: dict[str, dict[str, tuple[str, str]]] = {f"s{n}": {} for n in range(keys)}
    history: list[Operation] = []
    now = index = 0
    for number in range(count):
        now += rng.randint(1, 10)
        client = rng.choice(names)
        now = max(now, free_at[client] + 1)
        call = rng.randint(max(free_at[client], now - 30), now)
        back = now + rng.randint(1, 30)
        free_at[client] = back + 1
        key = f"s{rng.randrange(keys)}"
        registered = state[key]
        name = f"i{rng.randrange(instances)}"
        if rng.random() < reads:
            rows = tuple((n, *registered[n]) for n in sorted(registered))
            history.append(
                op(client, "resolve", result=rows, at=(call, back), index=index, key=key)
            )
            continue
        index += 1
        kind = rng.choice(("register", "register", "deregister", "health"))
        args: tuple[str, ...] = (name,)
        result = "ok"
        if kind == "register":
            args = (name, f"v{number}")
            registered[name] = (f"v{number}", "passing")
        elif name not in registered:
            result = UNKNOWN
            args = args if kind == "deregister" else (name, "critical")
        elif kind == "deregister":
            del registered[name]
        else:
            args = (name, rng.choice(HEALTHS))
            registered[name] = (registered[name][0], args[1])
        history.append(
            op(client, kind, *args, result=result, at=(call, back), index=index, key=key, place=0)
        )
    return history


def has_an_order(model: Model[Hashable], operations: list[Operation]) -> bool:
    """Check linearizability by brute force, with every subset of the unfinished operations."""
    finished = [o for o in operations if o.back is not None]
    unfinished = [o for o in operations if o.back is None]
    for choice in range(1 << len(unfinished)):
        chosen = finished + [o for n, o in enumerate(unfinished) if choice >> n & 1]
        if any(_fits(model, order) for order in permutations(chosen)):
            return True
    return False


def _fits(model: Model[Hashable], order: tuple[Operation, ...]) -> bool:
    state: Hashable | None = model.initial
    earlier_calls: list[int] = []
    for each in order:
        if each.back is not None and any(call > each.back for call in earlier_calls):
            return False
        earlier_calls.append(each.call)
        state = model.step(state, each)
        if state is None:
            return False
    return True
