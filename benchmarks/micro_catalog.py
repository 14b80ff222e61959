"""Measure the catalog's time per command, memory per instance and longest pause during a dump.

    python benchmarks/micro_catalog.py [INSTANCES] [--services N] [--per-session N] [--json]

Commands are applied from their encoded form, as on a replica, and decoding them is timed too.
All times are CPU times. Memory use is the growth of the resident set from an empty catalog to a
full one, including records, sessions and history. The garbage collector is disabled, because a node
does not run it while applying entries.
"""

import argparse
import gc
import json
import os
import time
from collections.abc import Iterator

from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Origin,
    Register,
    SetHealth,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost.model import Instance

BATCH = 250
ZONES = ("zone-a", "zone-b", "zone-c")


def instance(number: int, services: int, incarnation: int = 0, weight: float = 1.0) -> Instance:
    """Return a realistic instance with a 24-character id, two tags and two metadata pairs."""
    return Instance(
        f"service-{number % services:04d}",
        f"i-{number * 2654435761 % 2**88:022x}",
        f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}",
        8000 + number % 40,
        weight,
        ZONES[number % 3],
        f"1.{number % services % 20}.{number % 4}",
        ("http", ("blue", "green")[number % 2]),
        {"team": f"team-{number % services % 50}", "rack": f"rack-{number % 64}"},
        incarnation=incarnation,
    )


class Bench:
    """A catalog and the measurements taken on it so far."""

    def __init__(self, instances: int, services: int, per_session: int) -> None:
        self.catalog = Catalog()
        self.instances = instances
        self.services = services
        self.per_session = per_session
        self.figures: dict[str, float] = {}

    def session(self, number: int) -> str:
        return f"session-{number // self.per_session:016x}"

    def run(self, name: str, commands: Iterator[Command], origins: int = 0) -> float:
        """Apply commands in batches, and record the nanoseconds per command under ``name``.

        If ``origins`` is set, each command is a separate write, and the writes rotate through that
        number of clients. Return the duration of the slowest batch in milliseconds.
        """
        spent = applied = longest = 0
        while part := [command for _, command in zip(range(BATCH), commands, strict=False)]:
            index = self.catalog.revision + 1
            payload = encode_batch(index, [encode_part(part)])
            if origins:
                payload = encode_batch(
                    index,
                    [encode_part([command]) for command in part],
                    [Origin(f"{n % origins:032x}", n) for n in range(applied, applied + len(part))],
                )
            began = time.thread_time_ns()
            apply_entry(self.catalog, index, decode_batch(payload))
            took = time.thread_time_ns() - began
            spent += took
            longest = max(longest, took)
            applied += len(part)
        self.figures[name] = round(spent / applied)
        return longest / 1e6

    def commands(self) -> None:
        """Time each kind of command, on all instances or on a sample."""
        sample = min(self.instances, 200_000)
        before = resident()
        sessions = -(-self.instances // self.per_session)
        first = range(0, sessions * self.per_session, self.per_session)
        self.run("attach_ns", (Attach(self.session(n), "node-1", 10_000, 2_000) for n in first))
        longest = self.run(
            "register_new_ns",
            (Register(instance(n, self.services), self.session(n)) for n in range(self.instances)),
        )
        self.figures["register_longest_batch_ms"] = round(longest, 2)
        self.figures["bytes_per_instance"] = round((resident() - before) / self.instances)
        self.run(
            "register_same_ns",
            (Register(self.known(n), self.session(n)) for n in range(sample)),
        )
        self.run(
            "register_changed_ns",
            (Register(self.known(n, weight=2.0), self.session(n)) for n in range(sample)),
        )
        self.run(
            "register_changed_with_origin_ns",
            (Register(self.known(n, weight=3.0), self.session(n)) for n in range(sample)),
            500,
        )
        self.run(
            "set_health_ns",
            (
                SetHealth(each.service, each.id, "warning", "slow")
                for each in (instance(n, self.services) for n in range(sample))
            ),
        )
        self.run(
            "deregister_ns",
            (
                Deregister(each.service, each.id)
                for each in (instance(n, self.services) for n in range(sample))
            ),
        )
        self.run(
            "register_again_ns",
            (Register(instance(n, self.services), self.session(n)) for n in range(sample)),
        )

    def known(self, number: int, weight: float = 1.0) -> Instance:
        given = instance(number, self.services)
        records = self.catalog.service(given.service)
        assert records is not None
        held = records[given.id].instance
        return instance(number, self.services, held.incarnation, weight)

    def snapshots(self) -> None:
        """Time an incremental dump with and without concurrent writes, then time a load."""
        chunks = self.dump("dump")
        size = sum(map(len, chunks))
        self.figures["snapshot_bytes_per_instance"] = round(size / self.instances)
        self.figures["dump_chunks"] = len(chunks)
        self.dump("dump_under_writes", writes=True)
        gc.collect()
        before = resident()
        began = time.thread_time()
        loaded = load(chunks)
        self.figures["load_s"] = round(time.thread_time() - began, 2)
        self.figures["loaded_bytes_per_instance"] = round((resident() - before) / self.instances)
        began = time.thread_time()
        digest(loaded)
        self.figures["digest_s"] = round(time.thread_time() - began, 2)

    def dump(self, name: str, *, writes: bool = False) -> list[bytes]:
        chunks: list[bytes] = []
        steps: list[int] = []
        applies: list[int] = []
        began = time.thread_time_ns()
        walk = dump(self.catalog)
        steps.append(time.thread_time_ns() - began)
        number = 0
        while True:
            if writes:
                number += 1
                # Spread the writes over services and sessions, so that each write forces the dump
                # to capture more state.
                each = self.known(number * 7919 % self.instances, weight=float(number % 9))
                session = self.session(number * 7919 % self.instances)
                part: list[Command] = [
                    Attach(session, "node-2", 9_000, 1_000),
                    Register(each, session),
                ]
                index = self.catalog.revision + 1
                batch = decode_batch(encode_batch(index, [encode_part(part)]))
                began = time.thread_time_ns()
                apply_entry(self.catalog, index, batch)
                applies.append(time.thread_time_ns() - began)
            began = time.thread_time_ns()
            chunk = next(walk, None)
            steps.append(time.thread_time_ns() - began)
            if chunk is None:
                break
            chunks.append(chunk)
        self.figures[f"{name}_s"] = round(sum(steps) / 1e9, 2)
        self.figures[f"{name}_longest_step_ms"] = round(max(steps) / 1e6, 2)
        if applies:
            self.figures[f"{name}_longest_apply_ms"] = round(max(applies) / 1e6, 2)
        return chunks


def resident() -> int:
    """Return the resident set size of this process, in bytes."""
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGESIZE")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the CPU and memory use of the catalog.")
    parser.add_argument("instances", type=int, nargs="?", default=100_000)
    parser.add_argument("--services", type=int, default=0, help="default: one per 1,000 instances")
    parser.add_argument("--per-session", type=int, default=1, help="instances per session")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    gc.disable()
    services = options.services or max(1, options.instances // 1000)
    bench = Bench(options.instances, services, options.per_session)
    bench.commands()
    bench.snapshots()
    bench.figures |= {"instances": options.instances, "services": services}
    if options.json:
        print(json.dumps(bench.figures))
        return
    for name, value in bench.figures.items():
        print(f"{name:36} {value:>14,}")


if __name__ == "__main__":
    main()
