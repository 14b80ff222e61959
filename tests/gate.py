"""Pytest plugin that divides the tests of ``.ci/run`` between the markers ``quick`` and ``gate``.

``make test`` runs ``quick``: the unit tests without the marker ``slow``, and ``QUICK_TESTS``. The
rest of ``.ci/run`` runs ``gate``: the other unit tests, every system test on virtual time, every
test in ``UPGRADES``, and ``TESTS``. No test gets both markers. Outside ``UPGRADES``, a test with
the marker ``prove`` gets neither.

Each test with real processes costs time and can fail on a busy machine, so list only one for each
thing that users run. It must not download anything, except the pinned libraries of the Django
recipe, and those with which the upgrade test runs earlier releases on Debian's Python.
"""

import functools
import re
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import pytest

_ROOT: Final = Path(__file__).parent.as_posix()
_SLOW_MODULE: Final = re.compile(r"^pytestmark = (.*|\[\s+)pytest\.mark\.slow\b", re.MULTILINE)

QUICK_TESTS: Final[dict[str, tuple[str, ...]]] = {
    "system/processes/test_cluster.py": ("test_acknowledged_writes_survive_leader_failure",),
    "system/integrations/test_call_settings.py": ("test_running_program_follows_each_policy",),
    "system/cli/test_wrapper.py": ("test_listening_program_is_registered_once_it_accepts",),
    "system/cli/test_proxy.py": ("test_proxy_serves_the_first_and_the_last_call[named]",),
    "system/processes/test_rollback.py": (),
}
"""A test for each promise of the README. It may need only the dependency group ``test``."""

_SERVERS: Final = (
    "uvicorn", "uvicorn-workers", "gunicorn", "gunicorn-gevent", "gunicorn-uvicorn", "granian",
    "granian-wsgi", "hypercorn", "hypercorn-trio", "aiohttp", "grpcio", "grpcio-aio",
    "Flask-reload", "Django-reload", "waitress", "daphne",
)  # fmt: skip

_ON_SYSTEMD: Final = "system/deployment/systemd/"

UPGRADES: Final = "system/upgrades/"
"""The tests with the earlier releases. The gate runs all of them, and fails if there is none."""

TESTS: Final[dict[str, tuple[str, ...]]] = {
    # The tutorial
    f"{_ON_SYSTEMD}test_tutorial.py": (
        "test_tutorial_rejects_a_release_and_alerts_without_a_failed_call",
    ),
    "system/docs/test_tutorial.py": (
        "test_readme_calls_a_service_that_registers_through_the_consul_api",
        "test_readme_sets_a_policy_and_calls_from_node",
        "test_readme_token_allows_only_the_named_services",
        "test_chinese_tutorial_has_the_same_steps",
    ),
    # Servers and clients under 'waypost run'
    "interop/deploy/test_instrumented_servers.py": (
        *(f"test_server_registers_reports_and_drains[{name}-command]" for name in _SERVERS),
        "test_celery_worker_is_registered",
        "test_spawned_workers_inherit_the_call",
    ),
    "interop/deploy/test_lifecycle.py": (
        "test_every_program_has_the_same_lifecycle",
        "test_frozen_program_falls_silent[uvicorn]",
    ),
    "interop/deploy/test_provider_reports.py": ("test_server_reports_every_outcome[uwsgi]",),
    "interop/deploy/test_servers.py": ("test_faults_fail_no_idempotent_call[gunicorn]",),
    "interop/libraries/test_clients_under_run.py": (),
    "system/integrations/test_call_settings.py": (),
    "system/integrations/test_scenarios.py": ("test_all_adapters_follow_the_rule",),
    "system/cli/test_completion.py": (),
    "system/cli/test_tables.py": (),
    "system/cli/test_user_files.py": (),
    "system/cli/test_run_side_ports.py": ("test_metrics_port_is_skipped",),
    "system/cli/test_run_token.py": (
        "test_descendant_logs_in_without_a_token_in_its_environment[orphan]",
        "test_gunicorn_worker_of_another_user_logs_in[False]",
    ),
    "system/cli/test_wrapper.py": (
        "test_ctrl_c_is_delivered_once_after_the_drain",
        "test_killing_the_wrapper_ends_the_program[workers]",
    ),
    "system/cli/test_up.py": (
        "test_only_the_named_dependency_may_be_called",
        "test_dependencies_start_first_and_stop_last",
        "test_job_runs_after_its_service_and_paused_programs_do_not_run",
        "test_failed_start_shows_the_output_and_stops_the_others",
        "test_nothing_survives_a_killed_command",
    ),
    # The Python API, without the extras too
    "system/docs/test_registry_page.py": ("test_recommended_way_works_on_a_secured_registry",),
    "system/client/test_page.py": ("test_example_runs_unchanged",),
    "system/processes/test_base_install.py": (
        "test_plain_classes_and_integrations_make_calls",
        "test_proxy_prints_its_install_command",
    ),
    # The configuration in Git
    "system/cli/test_apply.py": ("test_diff_predicts_apply_and_a_second_run_writes_nothing",),
    # A deploy with systemd and ssh
    f"{_ON_SYSTEMD}test_two_machines.py": (),
    f"{_ON_SYSTEMD}test_shipping.py": ("test_project_is_shipped_built_and_deployed",),
    f"{_ON_SYSTEMD}test_stacks.py": ("test_stack_is_released_twice_and_rolled_back[django]",),
    f"{_ON_SYSTEMD}test_upgrade.py": (),
    f"{_ON_SYSTEMD}test_accidents.py": (),
    f"{_ON_SYSTEMD}test_ordinary_server.py": (),
    f"{_ON_SYSTEMD}test_neighbors.py": ("test_neighbor_is_refused_after_a_flush_and_a_reboot",),
    "system/cli/test_run.py": ("test_older_python_is_registered_and_drained_and_has_upstreams",),
    # The local proxy
    "system/cli/test_proxy.py": ("test_proxy_serves_the_first_and_the_last_call",),
    "system/cli/test_failing_calls.py": (),
    "system/proxy/test_calls.py": (),
    "system/proxy/test_detection.py": (),
    "system/proxy/test_grpc.py": (),
    "system/proxy/test_long_lived.py": (),
    "system/proxy/test_messages.py": (),
    "system/proxy/test_pages.py": (
        "test_earlier_tab_stays_on_the_old_version_and_is_not_judged",
        "test_shared_cache_may_store_only_the_files_of_a_canary",
    ),
    # A cluster that secures itself
    "system/security/test_on_machines.py": (
        "test_invites_secure_a_cluster_without_leaking_secrets",
    ),
    # Mutual TLS
    "system/security/test_reused_tls.py": (
        "test_each_post_runs_once_without_a_handshake_or_a_cookie[gunicorn]",
    ),
    "system/security/test_mutual_tls.py": (
        "test_python_caller_presents_its_certificate",
        "test_plaintext_is_refused",
        "test_cluster_encrypts_calls_and_refuses_other_callers",
        "test_new_service_of_an_unapplied_file_is_never_open",
        "test_identity_without_the_grant_learns_the_command",
        "test_only_an_explicit_grant_in_the_right_namespace_permits",
        "test_only_a_valid_certificate_of_the_services_ca_passes",
        "test_ended_identity_loses_its_connections[recreate]",
        "test_open_path_forwards_nothing_of_the_caller",
        "test_enforcement_waits_for_the_callers_and_can_end",
        "test_access_log_has_each_connection",
        "test_server_that_closes_needs_one_handshake_until_a_drain",
    ),
    "system/security/test_source_address.py": (),
    # The README and the console
    "system/platforms/test_laptop.py": ("test_readme_example_works_unchanged",),
    "system/cli/test_main.py": ("test_module_entry_point_prints_the_version",),
    "system/console/test_keys_and_tokens.py": ("test_edit_keeps_every_other_byte_or_is_refused",),
    "system/console/test_search.py": (),
    "system/console/test_service_page.py": ("test_dialog_keeps_its_target",),
    "system/console/test_login.py": (
        "test_cookie_that_another_port_receives_is_useless",
        "test_viewer_sees_every_view_behind_a_proxy",
    ),
    # The second demo runs real clients of DNS, Consul, Eureka, Nacos and xDS.
    "system/cli/test_demo.py": (
        "test_demo_passes_and_cleans_up[default]",
        "test_demo_passes_and_cleans_up[apis]",
    ),
    "system/api/test_rest_docs.py": ("test_examples_for_an_open_registry",),
    "system/clients/test_secured.py": (),
    "compat/across/system/test_secured_clients.py": ("test_grpc_authenticates_with_a_certificate",),
    # Raft and Paxos under simulated faults
    "system/simulator/test_run.py": ("test_first_seeds_pass",),
    # A killed provider, a killed leader of etcd, a killed node, and a restore
    "system/processes/test_liveness.py": (
        "test_killed_providers_leave_the_view_before_lease_ends",
    ),
    "system/processes/test_cluster.py": (
        "test_acknowledged_writes_survive_the_loss_of_the_etcd_leader",
    ),
    "system/etcd/test_renewal.py": ("test_half_written_renewal_keeps_the_previous_files",),
    "system/processes/test_durability.py": (
        "test_kill_under_load_keeps_exactly_the_accepted_writes",
    ),
    "system/cli/test_state_folder.py": ("test_plain_node_keeps_its_data_after_a_crash",),
    "system/cli/test_snapshot.py": ("test_restored_snapshot_starts_a_new_cluster",),
    # Checks of the docs, which start no process
    "system/docs/test_pages.py": (
        "test_links_lead_to_existing_pages_and_headings",
        "test_every_threat_names_an_existing_test",
    ),
    "system/docs/test_papers.py": (),
    "system/docs/test_readme.py": (),
    "system/docs/test_real_clients.py": (),
    "system/docs/test_support_page.py": (),
}
"""The tests of each file, or () for all of them. A name without parameters selects every case."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--check-gate", action="store_true", help="Fail if a gate test is missing or skipped."
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quick: runs in 'make test'; see tests/gate.py")
    config.addinivalue_line("markers", "gate: runs in the rest of .ci/run; see tests/gate.py")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``-m quick`` from importing other modules, whose libraries may not be installed."""
    if config.option.markexpr != "quick":
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    return None if any(map(_may_have_quick_tests, files)) else True


@functools.cache
def _may_have_quick_tests(path: Path) -> bool:
    file = _name_of(path)
    if kind_of(file) == "unit" and path.suffix == ".py":
        return not _SLOW_MODULE.search(path.read_text("utf-8"))
    return file in QUICK_TESTS


def _name_of(path: Path) -> str:
    return path.as_posix().removeprefix(f"{_ROOT}/")


def kind_of(file: str) -> str:
    """Return "unit", "system" or "interop". Each folder in ``compat/`` has these kinds too."""
    return re.sub(r"^compat/\w+/", "", file).partition("/")[0]


@pytest.hookimpl(tryfirst=True)  # The option -m must see the markers.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    quick, gate = _entries_of(QUICK_TESTS), _entries_of(TESTS)
    missing = quick | gate | {(UPGRADES, "")}
    for item in items:
        file = _name_of(item.path)
        if file.startswith(UPGRADES):
            missing.discard((UPGRADES, ""))
            item.add_marker("gate")
            continue
        if item.get_closest_marker("prove"):
            continue

        entries = {(file, name) for name in ("", item.name, item.name.partition("[")[0])}
        missing -= entries
        if kind_of(file) == "unit":
            is_quick = _may_have_quick_tests(item.path) and not item.get_closest_marker("slow")
            item.add_marker("quick" if is_quick else "gate")
        elif entries & quick:
            item.add_marker("quick")
        elif entries & gate or (
            kind_of(file) == "system" and item.get_closest_marker("virtual_time")
        ):
            item.add_marker("gate")
    if missing and config.option.check_gate:
        raise pytest.UsageError(f"The gate lacks {sorted(missing)}. Update tests/gate.py.")


def _entries_of(tests: dict[str, tuple[str, ...]]) -> set[tuple[str, str]]:
    return {(file, name) for file, names in tests.items() for name in names or ("",)}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, Any, Any]:
    report = yield
    is_promise = item.get_closest_marker("quick") and _name_of(item.path) in QUICK_TESTS
    is_checked = item.config.option.check_gate and not _lacks_systemd(call)
    if report.skipped and (is_promise or is_checked):
        report.outcome, report.longrepr = "failed", f"The gate must run this: {report.longrepr}"
    return report


def _lacks_systemd(call: pytest.CallInfo[None]) -> bool:
    """Return whether the test was skipped because its machines cannot boot here.

    The gate allows only that skip, because many containers have no writable cgroup2.
    """
    if call.excinfo is None or not call.excinfo.errisinstance(pytest.skip.Exception):
        return False
    return any(str(entry.path).endswith("systemd_machines.py") for entry in call.excinfo.traceback)
