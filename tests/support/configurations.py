"""Generate valid configurations for ``waypost apply``. Their names often overlap."""

from typing import Any

from hypothesis import strategies as st

from waypost._base.protocol.access.identities import Grants, validate_grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.app import Server
from waypost._server.catalog.state import Applied

_SERVICES = st.sampled_from(
    ["orders", "staging/orders", "cart", "com.acme.pay:1.0", 'o"d\\d #é\u202e😀', "a/b/c", "1"]
)
_NAMESPACES = st.sampled_from(["staging", "production"])
_TEXTS = st.text(st.characters(codec="utf-8"), min_size=1, max_size=8)


def record_writes(server: Server) -> list[int]:
    """Return a list that receives the revision of each log entry with an ``Apply``.

    The node also writes entries of its own, so its revision does not show that a client wrote.
    """
    revisions = list[int]()

    def record(revision: int, applied: Applied) -> None:
        if any(
            isinstance(each, Apply) for _, commands, _ in applied.attributed for each in commands
        ):
            revisions.append(revision)

    server.node.observers.on_applied.append(record)
    return revisions


def _some(items: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.lists(items, max_size=2).map(tuple)


def _struct(kind: Any, fixed: dict[str, Any] | None = None, **optional: Any) -> Any:
    """Generate a struct in which each optional field may keep its default."""
    return st.fixed_dictionaries(fixed or {}, optional=optional).map(lambda each: kind(**each))


def _plans(**fixed: Any) -> Any:
    steps = st.sets(st.floats(0.01, 99.99), min_size=1, max_size=3)
    return _struct(
        RolloutPlan,
        fixed,
        steps=steps.map(lambda each: (*sorted(each), 100.0)),
        hold_ms=st.none()
        | st.integers(0, 10**7)
        | st.sampled_from([600_000, 3_600_000, 4_200_000]),
        require_evidence=st.booleans(),
        max_error_increase=st.floats(0, 100, exclude_min=True),
        max_slowdown=st.floats(1, 1_000, exclude_min=True),
        warm_up_ms=st.integers(0, 10**7),
        stall_timeout_ms=st.integers(1_000, 10**9),
        deadline_ms=st.integers(10**8, 2 * 10**9),
        on_failure=st.just("pause"),
        witnesses=_some(_TEXTS),
        check_url=st.just("http://127.0.0.1:1/check"),
    )


def _calls() -> Any:
    return _struct(
        CallSettings,
        {"max_attempts": st.integers(1, 10)},
        policy=st.just("random"),
        attempt_timeout_ms=st.integers(1, 3_600_000),
        deadline_ms=st.integers(1, 3_600_000),
        wait_ms=st.integers(0, 60_000),
        idempotent=_some(st.sampled_from(["*", "POST /search*", "/shop.Orders/*"])),
        server_name=st.just("orders.invalid"),
        keep_connections=st.booleans(),
    ) | st.just(CallSettings(policy="affinity", key="cookie:session"))


def _services(**fixed: Any) -> Any:
    return _struct(DeclaredService, fixed, min_instances=st.integers(0, 100_000), calls=_calls())


def _grants(*more: str) -> Any:
    services = _some(
        st.sampled_from(["orders", "*", "/*", "*/*", "/dns", "staging/*", "a-*", *more])
    )
    return _struct(
        Grants,
        {"resolve": st.just(("*",))},
        namespace=_NAMESPACES,
        viewer=st.booleans(),
        **dict.fromkeys(("register", "operate"), services),
        **dict.fromkeys(("keys", "keys_read", "agent", "nomad"), _some(_TEXTS.filter(_is_plain))),
    )


def _is_plain(text: str) -> bool:
    return "{" not in text


def _rules(name: str) -> Any:
    claims = [(("sub", "{name}"),), (("/a/b", "x"), ("/a/b", "y"), ("sub", "s:{name}"))]
    fixed = {"name": name, "issuer": "https://issuer.invalid", "audience": "a", "jwks_file": "/k"}
    return _struct(
        TrustRule,
        {key: st.just(value) for key, value in fixed.items()}
        | {"claims": st.sampled_from(claims), "grants": _grants("{name}")},
        lifetime_ms=st.integers(3_000, 365 * 86_400_000),
        leeway_ms=st.integers(0, 3_600_000),
        lowercases_name=st.booleans(),
    )


CONFIGURATIONS: st.SearchStrategy[Apply] = st.builds(
    Apply,
    source=st.just("git"),
    prunes=st.just(True),
    services=st.dictionaries(
        _SERVICES,
        _services()
        | _services(rollout=_plans(), automatic=st.booleans())
        | _services(
            rollout=_plans(notify_url=st.just("http://127.0.0.1:1/?key=hunter2")),
            variables=st.just({"notify_url": "HOOK_URL"}),
        ),
        max_size=4,
    ),
    workers=st.dictionaries(
        st.sampled_from(["mail", "staging/mail"]),
        _struct(DeclaredWorker, min_instances=st.integers(0, 100)),
    ),
    jobs=st.dictionaries(st.sampled_from(["migrate", "staging/migrate"]), st.just(DeclaredJob())),
    identities=st.dictionaries(
        st.sampled_from(["orders", "Ci.job", "anyone"]), _grants().map(validate_grants)
    ),
    trust=st.fixed_dictionaries({}, optional={name: _rules(name) for name in ("prod", "ci")}),
)
"""Configurations of one source, each of which replaces the previous one."""
