"""Test the reconciler against fake registries that store the same data as the real backends."""

from itertools import count, permutations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from waypost._compat.sync.backend import open_backend
from waypost._compat.sync.entries import BackendEntry, Services, SyncStep
from waypost._compat.sync.location import parse_location
from waypost._compat.sync.recent_writes import LOST_RETRY_S, RETRY_S
from waypost._compat.sync.reconciler import FORMER_SPELLINGS_MAX, Reconciler
from waypost.model import HEALTHS, Health, Instance, validate_instance

HOLD_S = 60
URLS = [
    *("consul://h?", "eureka://h?", "kubernetes://h?flat=true&", "nacos://h?", "waypost://h?"),
    *(f"etcd://h?layout={each}&" for each in ("grpc", "go-zero", "dynamo")),
    *(f"zookeeper://h?layout={each}&" for each in ("curator", "spring", "dubbo")),
]
WAYPOST = "waypost://h?"
_names = count()


class FakeRegistry:
    """A fake registry. ``services`` is a view of ``entries`` as of the last ``refresh``."""

    lag_s = 3.0

    def __init__(self, url: str = WAYPOST) -> None:
        backend = open_backend(parse_location(f"{url}name=r{next(_names):06}"))
        self.name, self.backend_type, self.stored = (
            backend.name,
            backend.backend_type,
            backend.stored,
        )
        self.entries: dict[tuple[str, str], BackendEntry] = {}
        self.services: Services = {}

    def register(self, port: int, service: str = "s", health: Health = "passing", **fields) -> None:
        instance = Instance(service, f"p{port}", "192.0.2.1", port, **fields)
        self.entries[service, instance.id] = BackendEntry(instance.id, instance, health)

    def refresh(self) -> set[str]:
        before, self.services = self.services, {}
        for (service, key), entry in self.entries.items():
            self.services.setdefault(service, {})[key] = entry
        return {n for n in before | self.services if before.get(n) != self.services.get(n)}

    def ports(self) -> list[int]:
        return sorted(each.instance.port for each in self.entries.values() if each.is_pickable)


class Syncs:
    def __init__(self, *directions: tuple[FakeRegistry, FakeRegistry]) -> None:
        self.directions, self.now_s = directions, 0.0
        self.registries = list(dict.fromkeys(registry for pair in directions for registry in pair))
        self.restart()

    def restart(self) -> None:
        self.reconcilers = [Reconciler(*pair, HOLD_S) for pair in self.directions]
        self.changed = {name for registry in self.registries for name in registry.services}

    def turn(self, seconds: float = 1.0, stale: FakeRegistry | None = None) -> list[SyncStep]:
        self.now_s += seconds
        changed = self.changed.union(*(m.refresh() for m in self.registries if m is not stale))
        self.changed, taken = set(), []
        for reconciler, (source, target) in zip(self.reconcilers, self.directions, strict=True):
            for service, steps in reconciler.steps(changed, self.now_s).items():
                taken += steps
                for step in steps:
                    if step.action in ("hold", "skip"):
                        continue
                    present = target.entries.pop((service, step.entry.key), None)
                    assert present is None or present.source == source.name
                    if step.copy:
                        assert target.name not in step.entry.path
                        target.entries[service, step.entry.key] = step.entry
                    reconciler.wrote(step, self.now_s)
        return taken

    def settle(self) -> None:
        for _ in range(10):
            self.turn(HOLD_S)
        self.restart()
        assert self.turn() == []


def churn(syncs: Syncs, seed: int, prefix: str = "") -> None:
    """Make 1,000 changes with stale views, data loss and restarts, and check for convergence."""
    random, registries = Random(seed), syncs.registries
    for port, registry in enumerate(registries, 1):
        registry.register(port, f"{prefix}s0")
    for _ in range(1_000):
        registry, port, roll = random.choice(registries), random.randrange(10, 40), random.random()
        service = f"{prefix}s{port % 5}"
        for each in registries:
            each.entries.pop((service, f"p{port}"), None)
        if roll < 0.7:
            health = random.choice((*HEALTHS, "passing"))
            registry.register(port, service, health, weight=random.choice((None, 0.0, 0.5, 7.0)))
        elif roll < 0.71:
            registry.entries = {k: e for k, e in registry.entries.items() if e.instance.port < 10}
        elif roll < 0.73:
            syncs.restart()
        for step in syncs.turn(random.random(), random.choice((None, *registries))):
            is_detour = len(step.entry.path) > 1
            assert step.entry.instance.port >= 10 or step.action == "add" or is_detour
    syncs.settle()
    originals = [e for registry in registries for e in registry.entries.values() if not e.path]
    for registry in registries:
        assert registry.ports() == sorted(e.instance.port for e in originals if e.is_pickable)


@pytest.mark.slow
@pytest.mark.parametrize(
    "urls", [*((url, WAYPOST) for url in URLS), URLS[:2], URLS[2:4], (URLS[6], URLS[8])], ids=str
)
@settings(max_examples=settings().max_examples // 15)
@given(seed=st.integers())
def test_two_registries_converge_without_echoes_or_flapping(urls, seed: int) -> None:
    churn(Syncs(*permutations(map(FakeRegistry, urls))), seed, "a.b." * ("dynamo" in urls[0]))


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 10)
@given(seed=st.integers(), shape=st.sampled_from(("ab bc ca", "ab ba bc cb", "ab ba bc cb ac ca")))
def test_three_registries_converge_in_any_topology(seed: int, shape: str) -> None:
    registries = {name: FakeRegistry() for name in "abc"}
    churn(Syncs(*((registries[a], registries[b]) for a, b in shape.split())), seed)


TEXTS = st.text("aZ0 ./:&=?%,;~@é", min_size=1, max_size=6)
KEYS = TEXTS | st.sampled_from(("path", "protocol", "dynamo", "weight", "eureka.hostName"))


@pytest.mark.slow
@pytest.mark.parametrize("url", URLS)
@given(name=TEXTS, meta=st.dictionaries(KEYS, TEXTS), host=st.sampled_from(("h", "2001:db8::1")))
def test_unusual_instance_is_copied_once_or_skipped(url, name, meta, host) -> None:
    source, target = FakeRegistry(), FakeRegistry(url)
    instance = validate_instance(Instance(f"x{name}", "i", host, 80, meta=meta))
    source.entries[instance.service, "i"] = BackendEntry("i", replace(instance, id=name))
    syncs = Syncs((source, target), (target, source))
    assert [step.action for step in syncs.turn()] in (["add"], ["skip"])
    assert syncs.turn(HOLD_S) == []


def copied(instances: int) -> tuple[FakeRegistry, FakeRegistry, Syncs]:
    source, target = FakeRegistry(), FakeRegistry()
    for port in range(1, instances + 1):
        source.register(port, f"s{port}")
    syncs = Syncs((source, target))
    syncs.settle()
    return source, target, syncs


@pytest.mark.parametrize("restarts", [False, True])
def test_mass_removal_is_held_and_then_applied(restarts: bool) -> None:
    source, target, syncs = copied(40)
    source.entries.clear()
    if restarts:
        syncs.restart()
    assert [step.action for step in syncs.turn()] == ["hold"] * 40
    source.register(99)
    syncs.turn(HOLD_S - 1)
    assert len(target.ports()) == 41
    syncs.turn(1)
    assert target.ports() == [99]


def test_removals_after_an_outage_stay_held_across_a_restart() -> None:
    source, target, syncs = copied(4)
    source.entries.clear()
    syncs.reconcilers[0].note_outage(of_source=True)
    syncs.turn()
    syncs.restart()
    assert [step.action for step in syncs.turn()] == ["hold"] * 4
    syncs.turn(HOLD_S)
    assert target.ports() == []


def test_gradual_mass_removal_is_held() -> None:
    source, target, syncs = copied(100)
    while source.entries:
        source.entries.popitem()
        syncs.turn(0.02)
    syncs.turn(HOLD_S / 2)
    assert len(target.ports()) > 90


@pytest.mark.parametrize("moves", [False, True])
def test_replaced_or_moved_instances_are_not_held(moves: bool) -> None:
    source, target, syncs = copied(40)
    source.entries.clear()
    for port in range(101, 141):
        (target if moves else source).register(port, f"s{port - 100}")
        if moves:  # The new instance usually registers before the old one leaves.
            syncs.turn(0.1, stale=source)
    syncs.turn()
    syncs.turn(3)
    assert target.ports() == list(range(101, 141))


def test_modified_copy_is_restored_with_a_reason() -> None:
    _, target, syncs = copied(1)
    target.entries = {
        key: replace(entry, health="critical") for key, entry in target.entries.items()
    }
    assert [step.why for step in syncs.turn()] == ["health is 'critical' and should be 'passing'"]


def test_refused_write_is_reported_and_retried() -> None:
    source = FakeRegistry()
    source.register(1)
    reconciler = Reconciler(source, FakeRegistry(), HOLD_S)
    (step,) = reconciler.steps(source.refresh(), 0)["s"]
    reconciler.wrote(step, 0, "denied")
    assert reconciler.steps(["s"], 1) == {"s": [SyncStep("skip", step.entry, "denied")]}
    assert reconciler.steps([], RETRY_S) == {"s": [step]}


def test_copies_do_not_return_to_a_renamed_registry() -> None:
    consul, waypost = FakeRegistry(URLS[0]), FakeRegistry()
    consul.name = "consul-old:8500"
    consul.register(1)
    Syncs((consul, waypost)).settle()
    consul.name = "consul-new:8500"
    (step,) = Syncs((waypost, consul)).turn()
    assert step.action == "skip"
    assert "?name=consul-old:8500" in step.why


def test_copy_that_cannot_be_marked_critical_is_removed() -> None:
    source, target, syncs = copied(1)
    source.register(1, "s1", "critical")
    (reconciler,) = syncs.reconcilers
    (step,) = reconciler.steps(source.refresh(), syncs.now_s)["s1"]
    reconciler.wrote(step, syncs.now_s, "too much meta")
    syncs.turn()
    assert target.ports() == []


@pytest.mark.parametrize(("instances", "had_outage"), [(30, False), (3, True)])
def test_removals_are_held_although_other_services_grow(instances: int, had_outage: bool) -> None:
    source, target, syncs = copied(instances)
    source.entries.clear()
    for port in range(100, 140):
        target.register(port, "unrelated")
    if had_outage:
        syncs.reconcilers[0].note_outage(of_source=True)
    assert [step.action for step in syncs.turn()] == ["hold"] * instances


@pytest.mark.parametrize(
    ("url", "service", "action"),
    [("consul://h?", "http://x", "skip"), ("nacos://h?", "rpc/user", "add")],
)
def test_name_is_copied_only_if_it_can_be_read_back(url: str, service: str, action: str) -> None:
    source = FakeRegistry()
    source.register(1, service)
    assert [step.action for step in Syncs((source, FakeRegistry(url))).turn()] == [action]


def test_services_that_move_in_and_back_are_never_held() -> None:
    old, new, _ = copied(30)
    syncs = Syncs((old, new), (new, old))
    syncs.turn()
    for origin, destination in ((old, new), (new, old)):
        for port in range(1, 31):
            destination.register(port, f"s{port}")
            syncs.turn(0.1)
            del origin.entries[f"s{port}", f"p{port}"]
            assert [step.action for step in syncs.turn(0.1)] == ["remove"]


@pytest.mark.slow
def test_spellings_of_removed_services_are_bounded() -> None:
    source, target = FakeRegistry(), FakeRegistry("etcd://h?layout=grpc&")
    syncs = Syncs((source, target))
    for number in range(FORMER_SPELLINGS_MAX + 10):
        instance = Instance(f"job{number}", "a", "192.0.2.1", 80)
        target.entries = {
            (instance.service, "a"): BackendEntry("a", instance, spelling=f"Job{number}")
        }
        syncs.turn()
    target.entries = {}
    syncs.turn()

    source.register(81, "job9")
    source.register(82, "job10")

    assert [step.entry.spelling for step in syncs.turn()] == ["Job10", "job9"]


def test_overridden_copy_backs_off_until_the_original_changes() -> None:
    source, target, syncs = copied(1)
    source.register(1, "s1", weight=5.0)

    def writes(seconds: float) -> int:
        return sum(step.action == "update" for step in syncs.turn(seconds, stale=target))

    assert sum(writes(target.lag_s) for _ in range(20)) == 3
    assert writes(LOST_RETRY_S) == 1
    source.register(1, "s1", weight=6.0)
    assert writes(0.1) == 1


@pytest.mark.parametrize("action", ["add", "update", "remove"])
def test_ineffective_write_is_retried_and_reported(action: str) -> None:
    source, target, syncs = copied(1)
    if action == "remove":
        source.entries.clear()
    else:
        source.register(2 if action == "add" else 1, "s1", weight=5.0)

    def turn(seconds: float) -> list[str]:
        return [step.action for step in syncs.turn(seconds, stale=target)]

    assert turn(1) == turn(target.lag_s) == [action]
    assert turn(target.lag_s) == [action, "skip"]
    syncs.changed = {"s1"}
    assert turn(0.1) == ["skip"]
    assert syncs.turn(0.1) == []
