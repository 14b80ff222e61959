"""Test the reconciler against fake registries that store the same data as the real backends."""

from itertools import count, permutations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from waypost._server.sync.backend import open_backend
from waypost._server.sync.entries import BackendEntry, Services
from waypost._server.sync.location import parse_location
from waypost._server.sync.reconciler import (
    FORMER_SPELLINGS_MAX,
    LOST_RETRY_S,
    RETRY_S,
    Reconciler,
    SyncStep,
)
from waypost.model import HEALTHS, Health, Instance, validate_instance

HOLD_S = 60
URLS = [
    *(
        f"{backend_type}://h?"
        for backend_type in ("consul", "eureka", "kubernetes", "nacos", "waypost")
    ),
    *(f"etcd://h?layout={each}&" for each in ("grpc", "go-zero", "dynamo")),
    *(f"zookeeper://h?layout={each}&" for each in ("curator", "spring", "dubbo")),
]
WAYPOST = "waypost://h?"
_names = count()


class Model:
    """A registry, and a view of it that is as old as its last ``refresh``."""

    lag_s = 3.0

    def __init__(self, url: str = WAYPOST) -> None:
        backend = open_backend(parse_location(f"{url}name=r{next(_names):06}"))
        self.name, self.backend_type, self.stored = (
            backend.name,
            backend.backend_type,
            backend.stored,
        )
        self.truth: dict[tuple[str, str], BackendEntry] = {}
        self.services: Services = {}

    def register(self, port: int, service: str = "s", health: Health = "passing", **fields) -> None:
        instance = Instance(service, f"p{port}", "192.0.2.1", port, **fields)
        self.truth[service, instance.id] = BackendEntry(instance.id, instance, health)

    def refresh(self) -> set[str]:
        before, self.services = self.services, {}
        for (service, key), entry in self.truth.items():
            self.services.setdefault(service, {})[key] = entry
        return {n for n in before | self.services if before.get(n) != self.services.get(n)}

    def ports(self) -> list[int]:
        return sorted(each.instance.port for each in self.truth.values() if each.is_pickable)


class Syncs:
    def __init__(self, *directions: tuple[Model, Model]) -> None:
        self.directions, self.now_s = directions, 0.0
        self.models = list(dict.fromkeys(model for pair in directions for model in pair))
        self.restart()

    def restart(self) -> None:
        self.reconcilers = [Reconciler(*pair, HOLD_S) for pair in self.directions]
        self.changed = {name for model in self.models for name in model.services}

    def turn(self, seconds: float = 1.0, stale: Model | None = None) -> list[SyncStep]:
        self.now_s += seconds
        changed = self.changed.union(*(m.refresh() for m in self.models if m is not stale))
        self.changed, taken = set(), []
        for reconciler, (source, target) in zip(self.reconcilers, self.directions, strict=True):
            for service, steps in reconciler.steps(changed, self.now_s).items():
                taken += steps
                for step in steps:
                    if step.action in ("hold", "skip"):
                        continue
                    present = target.truth.pop((service, step.entry.key), None)
                    assert present is None or present.source == source.name
                    if step.copy:
                        assert target.name not in step.entry.path
                        target.truth[service, step.entry.key] = step.entry
                    reconciler.wrote(step, self.now_s)
        return taken

    def settle(self) -> None:
        for _ in range(10):
            self.turn(HOLD_S)
        self.restart()
        assert self.turn() == []


def churn(syncs: Syncs, seed: int, prefix: str = "") -> None:
    """1,000 changes, with stale views, lost data and restarts; then all must agree."""
    random, models = Random(seed), syncs.models
    for port, model in enumerate(models, 1):
        model.register(port, f"{prefix}s0")
    for _ in range(1_000):
        model, port, roll = random.choice(models), random.randrange(10, 40), random.random()
        service = f"{prefix}s{port % 5}"
        for each in models:
            each.truth.pop((service, f"p{port}"), None)
        if roll < 0.7:
            health = random.choice((*HEALTHS, "passing"))
            model.register(port, service, health, weight=random.choice((None, 0.0, 0.5, 7.0)))
        elif roll < 0.71:
            model.truth = {k: e for k, e in model.truth.items() if e.instance.port < 10}
        elif roll < 0.73:
            syncs.restart()
        for step in syncs.turn(random.random(), random.choice((None, *models))):
            is_detour = len(step.entry.path) > 1
            assert step.entry.instance.port >= 10 or step.action == "add" or is_detour
    syncs.settle()
    originals = [e for model in models for e in model.truth.values() if not e.path]
    for model in models:
        assert model.ports() == sorted(e.instance.port for e in originals if e.is_pickable)


@pytest.mark.parametrize(
    "urls", [*((url, WAYPOST) for url in URLS), URLS[:2], URLS[2:4], (URLS[6], URLS[8])], ids=str
)
@settings(max_examples=settings().max_examples // 15)
@given(seed=st.integers())
def test_two_registries_end_equal_without_echo_flapping_or_zombie(urls, seed: int) -> None:
    churn(Syncs(*permutations(map(Model, urls))), seed, "a.b." * ("dynamo" in urls[0]))


@settings(max_examples=settings().max_examples // 10)
@given(seed=st.integers(), shape=st.sampled_from(("ab bc ca", "ab ba bc cb", "ab ba bc cb ac ca")))
def test_three_registries_have_each_instance_once_in_any_arrangement(seed: int, shape: str) -> None:
    models = {name: Model() for name in "abc"}
    churn(Syncs(*((models[a], models[b]) for a, b in shape.split())), seed)


TEXTS = st.text("aZ0 ./:&=?%,;~@é", min_size=1, max_size=6)
KEYS = TEXTS | st.sampled_from(("path", "protocol", "dynamo", "weight", "eureka.hostName"))


@pytest.mark.parametrize("url", URLS)
@given(name=TEXTS, meta=st.dictionaries(KEYS, TEXTS), host=st.sampled_from(("h", "2001:db8::1")))
def test_an_odd_instance_is_copied_once_or_skipped_and_never_returns(url, name, meta, host) -> None:
    source, target = Model(), Model(url)
    instance = validate_instance(Instance(f"x{name}", "i", host, 80, meta=meta))
    source.truth[instance.service, "i"] = BackendEntry("i", replace(instance, id=name))
    syncs = Syncs((source, target), (target, source))
    assert [step.action for step in syncs.turn()] in (["add"], ["skip"])
    assert syncs.turn(HOLD_S) == []


def copied(instances: int) -> tuple[Model, Model, Syncs]:
    source, target = Model(), Model()
    for port in range(1, instances + 1):
        source.register(port, f"s{port}")
    syncs = Syncs((source, target))
    syncs.settle()
    return source, target, syncs


@pytest.mark.parametrize("restarts", [False, True])
def test_a_mass_disappearance_is_held_back_and_carried_in_the_end(restarts: bool) -> None:
    source, target, syncs = copied(40)
    source.truth.clear()
    if restarts:
        syncs.restart()
    assert [step.action for step in syncs.turn()] == ["hold"] * 40
    source.register(99)
    syncs.turn(HOLD_S - 1)
    assert len(target.ports()) == 41
    syncs.turn(1)
    assert target.ports() == [99]


def test_a_restarted_sync_holds_the_removals_that_an_outage_caused() -> None:
    source, target, syncs = copied(4)
    source.truth.clear()
    syncs.reconcilers[0].note_outage(of_source=True)
    syncs.turn()
    syncs.restart()
    assert [step.action for step in syncs.turn()] == ["hold"] * 4
    syncs.turn(HOLD_S)
    assert target.ports() == []


def test_a_mass_disappearance_that_arrives_one_by_one_is_held_back_too() -> None:
    source, target, syncs = copied(100)
    while source.truth:
        source.truth.popitem()
        syncs.turn(0.02)
    syncs.turn(HOLD_S / 2)
    assert len(target.ports()) > 90


@pytest.mark.parametrize("moves", [False, True])
def test_instances_that_are_replaced_or_move_over_are_not_held(moves: bool) -> None:
    source, target, syncs = copied(40)
    source.truth.clear()
    for port in range(101, 141):
        (target if moves else source).register(port, f"s{port - 100}")
        if moves:  # as a rule, the new instance is there before the old one leaves
            syncs.turn(0.1, stale=source)
    syncs.turn()
    syncs.turn(3)
    assert target.ports() == list(range(101, 141))


def test_a_copy_that_somebody_changed_is_restored_and_the_step_says_why() -> None:
    _, target, syncs = copied(1)
    target.truth = {key: replace(entry, health="critical") for key, entry in target.truth.items()}
    assert [step.why for step in syncs.turn()] == ["health is 'critical' and should be 'passing'"]


def test_a_refused_write_is_reported_and_tried_again_later() -> None:
    source = Model()
    source.register(1)
    reconciler = Reconciler(source, Model(), HOLD_S)
    (step,) = reconciler.steps(source.refresh(), 0)["s"]
    reconciler.wrote(step, 0, "denied")
    assert reconciler.steps(["s"], 1) == {"s": [SyncStep("skip", step.entry, "denied")]}
    assert reconciler.steps([], RETRY_S) == {"s": [step]}


def test_copies_do_not_return_to_a_registry_that_has_another_address_now() -> None:
    consul, waypost = Model(URLS[0]), Model()
    consul.name = "consul-old:8500"
    consul.register(1)
    Syncs((consul, waypost)).settle()
    consul.name = "consul-new:8500"
    (step,) = Syncs((waypost, consul)).turn()
    assert step.action == "skip"
    assert "?name=consul-old:8500" in step.why


def test_a_copy_that_cannot_be_marked_critical_is_removed() -> None:
    source, target, syncs = copied(1)
    source.register(1, "s1", "critical")
    (reconciler,) = syncs.reconcilers
    (step,) = reconciler.steps(source.refresh(), syncs.now_s)["s1"]
    reconciler.wrote(step, syncs.now_s, "too much meta")
    syncs.turn()
    assert target.ports() == []


@pytest.mark.parametrize(("instances", "was_away"), [(30, False), (3, True)])
def test_a_loss_is_held_although_other_services_grow(instances: int, was_away: bool) -> None:
    source, target, syncs = copied(instances)
    source.truth.clear()
    for port in range(100, 140):
        target.register(port, "unrelated")
    if was_away:
        syncs.reconcilers[0].note_outage(of_source=True)
    assert [step.action for step in syncs.turn()] == ["hold"] * instances


@pytest.mark.parametrize(
    ("url", "service", "action"),
    [("consul://h?", "http://x", "skip"), ("nacos://h?", "rpc/user", "add")],
)
def test_a_name_is_copied_only_if_it_can_be_read_back(url: str, service: str, action: str) -> None:
    source = Model()
    source.register(1, service)
    assert [step.action for step in Syncs((source, Model(url))).turn()] == [action]


def test_services_that_move_in_and_back_are_never_held() -> None:
    old, new, _ = copied(30)
    syncs = Syncs((old, new), (new, old))
    syncs.turn()
    for here, there in ((old, new), (new, old)):
        for port in range(1, 31):
            there.register(port, f"s{port}")
            syncs.turn(0.1)
            del here.truth[f"s{port}", f"p{port}"]
            assert [step.action for step in syncs.turn(0.1)] == ["remove"]


def test_only_the_latest_spellings_of_removed_services_are_retained() -> None:
    source, target = Model(), Model("etcd://h?layout=grpc&")
    syncs = Syncs((source, target))
    for number in range(FORMER_SPELLINGS_MAX + 10):
        instance = Instance(f"job{number}", "a", "192.0.2.1", 80)
        target.truth = {
            (instance.service, "a"): BackendEntry("a", instance, spelling=f"Job{number}")
        }
        syncs.turn()
    target.truth = {}
    syncs.turn()

    source.register(81, "job9")
    source.register(82, "job10")

    assert [step.entry.spelling for step in syncs.turn()] == ["Job10", "job9"]


def test_overridden_copy_is_rewritten_rarely_until_the_original_changes() -> None:
    source, target, syncs = copied(1)
    source.register(1, "s1", weight=5.0)

    def writes(seconds: float) -> int:
        return sum(step.action == "update" for step in syncs.turn(seconds, stale=target))

    assert sum(writes(target.lag_s) for _ in range(20)) == 3
    assert writes(LOST_RETRY_S) == 1
    source.register(1, "s1", weight=6.0)
    assert writes(0.1) == 1


@pytest.mark.parametrize("action", ["add", "update", "remove"])
def test_a_write_without_effect_is_retried_and_reported_until_it_works(action: str) -> None:
    source, target, syncs = copied(1)
    if action == "remove":
        source.truth.clear()
    else:
        source.register(2 if action == "add" else 1, "s1", weight=5.0)

    def turn(seconds: float) -> list[str]:
        return [step.action for step in syncs.turn(seconds, stale=target)]

    assert turn(1) == turn(target.lag_s) == [action]
    assert turn(target.lag_s) == [action, "skip"]
    syncs.changed = {"s1"}
    assert turn(0.1) == ["skip"]
    assert syncs.turn(0.1) == []
