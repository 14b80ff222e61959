"""Tests for the objects that the Helm chart renders from its values."""

import json
import re
import subprocess
from typing import Any

import pytest
import yaml

from tests.support.downloads import from_conda
from tests.support.paths import ROOT

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

CHART = ROOT / "deploy/helm"
ADD_ONS = {"agents": {"enabled": True}, "sync": {"namespaces": ["shop"]}}
SECTIONS = {
    "agents": ["agent"],
    "sync": ["sync"],
    "jobs": ["trust", "scale-down", "etcd-init"],
    "": ["node"],
}
"""The components that each section of the values configures."""
COMPONENT = "app.kubernetes.io/component"


def helm_template(
    values: dict[str, Any], *options: str, release: str = "waypost"
) -> subprocess.CompletedProcess[str]:
    command = [from_conda("helm", "kubernetes-helm"), "template", release, str(CHART)]
    command += ["--namespace=registry", "--set=image.repository=w", "--values=-", *options]
    values = {"existingSecret": "own"} | values
    return subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, check=False
    )


def render(values: dict[str, Any], *options: str) -> list[Any]:
    result = helm_template(values, *options)
    assert result.returncode == 0, result.stderr
    return list(filter(None, yaml.safe_load_all(result.stdout)))


def pods_of(objects: list[Any]) -> dict[str, Any]:
    pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
    return {pod["metadata"]["labels"][COMPONENT]: pod for pod in pods}


def all_pods(values: dict[str, Any]) -> dict[str, Any]:
    """Return the pod of every component, although no release has all of them."""
    options = "--set=agents.enabled=true,sync.namespaces={shop}"
    with_etcd = render(values, options, "--set=etcd.endpoints={https://etcd.invalid}")
    return pods_of(with_etcd) | pods_of(render(values, options))


def marked_settings(section: str) -> dict[str, Any]:
    """Return a value for every setting of a workload. Each contains ``mark-`` and its key."""
    schema = json.loads((CHART / "values.schema.json").read_text())
    settings: dict[str, Any] = {}
    for key, rule in schema["properties"]["jobs"]["properties"].items():
        mark = f"mark-{key}"
        shapes = {
            "string": mark,
            "#/definitions/objects": [{"name": mark}],
            "#/definitions/resources": {"limits": {"cpu": mark}},
            "#/definitions/affinity": {"nodeAffinity": {"name": mark}},
        }
        settings[key] = shapes.get(rule.get("type") or rule["$ref"], {"name": mark})
    return settings if section == "jobs" else settings | {"extraArgs": ["mark-extraArgs"]}


@pytest.mark.parametrize("section", SECTIONS)
def test_every_setting_reaches_only_its_pods(section: str) -> None:
    settings = marked_settings(section)
    inherited = {"podAnnotations", "podLabels", "podSecurityContext", "securityContext"}
    inherited |= {"priorityClassName", "tolerations", "dnsConfig", "nodeSelector"}

    pods = all_pods({section: settings} if section else settings)

    assert sorted(pods) == sorted(name for names in SECTIONS.values() for name in names)
    for component, pod in pods.items():
        expected = set() if section else inherited - {"nodeSelector" * (component == "agent")}
        if component in SECTIONS[section]:
            expected = set(settings)
        assert {key for key in settings if f'"mark-{key}"' in json.dumps(pod)} == expected


def test_rendering_twice_gives_the_same_objects() -> None:
    assert render(ADD_ONS) == render(ADD_ONS)


def test_section_overrides_inherited_settings() -> None:
    agents = {"securityContext": {"readOnlyRootFilesystem": False}, "tolerations": []}
    values = {"podSecurityContext": {"runAsUser": None}, "tolerations": [{"key": "pool"}]}

    pods = all_pods(values | {"agents": agents})

    for component, pod in pods.items():
        context = pod["spec"]["containers"][0]["securityContext"]
        assert context["readOnlyRootFilesystem"] == (component != "agent")
        assert context["allowPrivilegeEscalation"] is False
        assert ("tolerations" in pod["spec"]) == (component != "agent")
        assert "runAsUser" not in pod["spec"]["securityContext"]


def test_nodes_spread_over_zones_and_machines() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    values = {"affinity": {"podAntiAffinity": {required: [{"topologyKey": "rack"}]}}}

    pod = pods_of(render(values))["node"]

    (spread,) = pod["spec"]["topologySpreadConstraints"]
    assert spread["topologyKey"] == "topology.kubernetes.io/zone"
    assert spread["labelSelector"] == {"matchLabels": pod["metadata"]["labels"]}
    terms = pod["spec"]["affinity"]["podAntiAffinity"][required]
    assert [term["topologyKey"] for term in terms] == ["rack", "kubernetes.io/hostname"]


def test_common_settings_reach_every_object() -> None:
    values = {
        "commonLabels": {"team": "a"},
        "commonAnnotations": {"owner": "b"},
        "image": {"tag": 20260101, "digest": "sha256:0", "pullPolicy": "Always"},
        "serviceMonitor": {"enabled": True, "secret": "prometheus"},
    }

    objects = render(values | ADD_ONS)

    for each in objects:
        metadata = each["metadata"]
        assert (metadata["labels"]["team"], metadata["annotations"]["owner"]) == ("a", "b")
    for pod in pods_of(objects).values():
        (container,) = pod["spec"]["containers"]
        assert pod["metadata"]["labels"]["team"] == "a"
        assert container["image"] == "w:20260101@sha256:0"
        assert container["imagePullPolicy"] == "Always"


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ("podAnotations.a=b", "podAnotations"),
        ("agents.tokenSecret=agents", "tokenSecret"),
        ("existingSecret=", "would replace the cluster secret"),
        ("sync.replicas=2", "replicas"),
        ("jobs.extraArgs={-v}", "extraArgs"),
        ("resources.cpu=1", "cpu"),
        (r"podLabels.app\.kubernetes\.io/component=a", "component"),
        ("sync.namespaces={*}", "namespaces"),
        (f"fullnameOverride={'a' * 53}", "fullnameOverride"),
        ("terminationGracePeriodSeconds=0", "terminationGracePeriodSeconds"),
        ("serviceAccount.name=waypost-agent", "reserved"),
        ("serviceAccount.create=false,serviceAccount.annotations.a=b", "cannot annotate"),
    ],
)
def test_unknown_or_invalid_value_is_refused(setting: str, error: str) -> None:
    result = helm_template({}, f"--set={setting}")

    assert (result.returncode, error in result.stderr) == (1, True)


@pytest.mark.parametrize("engine", [{}, {"etcd": {"endpoints": ["https://etcd.invalid"]}}])
@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ({"fullnameOverride": "other"}, "other"),
        ({"nameOverride": "other"}, "prod-other"),
        ({"nameOverride": "prod"}, "prod"),
    ],
)
def test_overridden_name_has_the_effect_of_a_release_name(
    engine: dict[str, Any], names: dict[str, str], expected: str
) -> None:
    def normalized(values: dict[str, Any], release: str) -> str:
        monitor = {"serviceMonitor": {"enabled": True, "secret": "prometheus"}}
        result = helm_template(values | engine | ADD_ONS | monitor, release=release)
        assert result.returncode == 0, result.stderr
        # The labels differ, and so does the hash in the name of a Job.
        varying = r'io/(name|instance)"?: ?"?[\w-]+|-trust-[0-9a-f]{8}'
        return re.sub(varying, "", result.stdout)

    assert normalized(names, "prod") == normalized({}, expected)


def test_overridden_label_keeps_the_job_of_the_alerts() -> None:
    objects = render({"nameOverride": "a", "serviceMonitor": {"enabled": True, "secret": "s"}})

    (monitor,) = (each["spec"] for each in objects if each["kind"] == "ServiceMonitor")
    assert monitor["selector"]["matchLabels"] == pods_of(objects)["node"]["metadata"]["labels"]
    assert monitor["selector"]["matchLabels"]["app.kubernetes.io/name"] == "a"
    assert monitor["endpoints"][0]["relabelings"][0]["replacement"] == "waypost"


@pytest.mark.parametrize(
    ("account", "name"),
    [
        ({"name": "own"}, "own"),
        ({"name": "own", "create": False}, "own"),
        ({"create": False}, "default"),
    ],
)
def test_service_account_applies_only_to_the_nodes(account: dict[str, Any], name: str) -> None:
    objects = render(ADD_ONS | {"serviceAccount": account})

    used = {key: pod["spec"]["serviceAccountName"] for key, pod in pods_of(objects).items()}
    created = {each["metadata"]["name"] for each in objects if each["kind"] == "ServiceAccount"}
    assert [key for key in used if used[key] == name] == ["node"]
    assert created == set(used.values()) - (set() if account.get("create", True) else {name})


def test_source_ranges_and_grace_periods_reach_their_objects() -> None:
    service = {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}
    key = "terminationGracePeriodSeconds"

    objects = render({"service": service, key: 90, "agents": {"enabled": True, key: 5}})

    assert sum(service.items() <= each.get("spec", {}).items() for each in objects) == 1
    periods = {name: pod["spec"].get(key) for name, pod in pods_of(objects).items()}
    assert periods == {"node": 90, "agent": 5, "trust": None, "scale-down": None}


def test_agents_need_tokens_that_name_their_machine() -> None:
    assert "1.30" in helm_template(ADD_ONS, "--kube-version=1.29.0").stderr
    assert helm_template({}, "--kube-version=1.29.0").returncode == 0


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, []),
        (ADD_ONS, ["--with=consul"]),
        (ADD_ONS | {"apis": ["eureka", "consul"]}, ["--with=consul,eureka"]),
    ],
)
def test_nodes_serve_the_chosen_apis_and_those_of_the_agents(
    values: dict[str, Any], expected: list[str]
) -> None:
    arguments = pods_of(render(values))["node"]["spec"]["containers"][0]["args"]

    assert [each for each in arguments if each.startswith("--with")] == expected


def test_certificate_covers_the_configured_names() -> None:
    pod = pods_of(render({"clusterDomain": "example.org", "publicNames": ["lb.example.com"]}))

    (names,) = [word for word in pod["node"]["spec"]["containers"][0]["args"] if "public" in word]

    assert names.split(",")[-2:] == ["waypost.registry.svc.example.org", "lb.example.com"]


def test_only_nodes_and_jobs_get_the_cluster_secret() -> None:
    holders = {name for name, pod in all_pods({}).items() if "secretName" in json.dumps(pod)}

    assert holders == {"node", "trust", "scale-down"}


def test_long_namespaces_get_distinct_valid_rules() -> None:
    pod = pods_of(render({"sync": {"namespaces": ["a" * 22, "a" * 62, "a" * 63]}}))["trust"]

    rules = json.loads(pod["spec"]["containers"][0]["args"][0])["rules"]

    assert list(map(len, rules)) == [32, 32, 32]


def open_ports(objects: list[Any], sender: dict[str, str], component: str) -> set[int]:
    """Return the ports of a component that the policies open to a pod with the given labels."""

    def selects(selector: Any, labels: dict[str, str]) -> bool:
        return bool(selector.get("matchLabels", {}).items() <= labels.items())

    labels = pods_of(objects)[component]["metadata"]["labels"]
    policies = [each["spec"] for each in objects if each["kind"] == "NetworkPolicy"]
    policies = [each for each in policies if selects(each["podSelector"], labels)]
    assert policies, "Without a policy, all ports are open."
    return {
        port["port"]
        for policy in policies
        for rule in policy.get("ingress", ())
        if any(selects(peer.get("podSelector", {}), sender) for peer in rule.get("from") or [{}])
        for port in rule["ports"]
    }


def test_policies_open_only_the_client_ports() -> None:
    objects = render(ADD_ONS)

    ports = {name: open_ports(objects, {}, name) for name in pods_of(objects)}

    assert {name: each for name, each in ports.items() if each} == {
        "node": {8300, 8501, 8600},
        "agent": {8500, 8600},
    }


def test_apis_with_their_own_ports_are_reachable() -> None:
    objects = render({"apis": ["nacos", "xds"]})

    for kind in "Service", "NetworkPolicy":
        text = json.dumps([each for each in objects if each["kind"] == kind])
        assert ('"port": 9501' in text, '"port": 8503' in text) == (True, True), kind


def test_own_pods_reach_the_nodes_without_any_client() -> None:
    objects = render(ADD_ONS | {"networkPolicy": {"clients": [], "agentClients": []}})

    for name, pod in pods_of(objects).items():
        assert open_ports(objects, pod["metadata"]["labels"], "node") == {8300}
        assert open_ports(objects, {}, name) == set()
