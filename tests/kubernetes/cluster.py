"""Use a disposable Kubernetes cluster through kubectl and Helm.

Every command names the given kubeconfig. The tests never connect to a pod, because the pods of most
clusters are unreachable from outside.
"""

import json
import os
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.downloads import from_conda
from tests.support.paths import ROOT
from tests.support.waiting import poll_until

TIMEOUT_S = 600
"""A Deployment's own deadline. A rolling restart of the nodes takes three minutes."""
POLL_S = 3
"""Each poll starts kubectl, which competes with the cluster for the CPU."""
SECRET = "--secret-file /etc/waypost/secret"
_PACKAGES = {"kubectl": "kubernetes-client=1.34", "helm": "kubernetes-helm"}


def wait(condition: Callable[[], object]) -> None:
    poll_until(lambda: condition() or time.sleep(POLL_S), timeout_s=TIMEOUT_S)


def is_ready(pod: Any) -> bool:
    conditions = pod["status"].get("conditions", ())
    return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)


class Namespace:
    """A namespace of one test. All of its pods run ``image``."""

    def __init__(self, name: str, kubeconfig: Path, image: str) -> None:
        self.name, self._kubeconfig, self.image = name, kubeconfig, image

    def run(self, command: str, stdin: bytes = b"", *, check: bool = True) -> str:
        """Run a command line of kubectl or Helm, and return its output."""
        program, *arguments = shlex.split(command)
        options = [f"--kubeconfig={self._kubeconfig}", f"--namespace={self.name}"]
        result = subprocess.run(
            [from_conda(program, _PACKAGES[program]), *options, *arguments],
            # Variables such as HELM_KUBEAPISERVER would override the kubeconfig.
            env={k: v for k, v in os.environ.items() if not k.startswith(("HELM_KUBE", "KUBE"))},
            input=stdin,
            capture_output=True,
            check=False,
        )
        output = result.stdout.decode()
        assert not (check and result.returncode), f"{command}\n{output}{result.stderr.decode()}"
        return output

    def run_script(self, script: Path) -> subprocess.CompletedProcess[str]:
        """Run a Bash script in its directory, with this namespace as the default of kubectl."""
        config = json.loads(self.run("kubectl config view --minify --flatten --output=json"))
        config["contexts"][0]["context"]["namespace"] = self.name
        (kubeconfig := script.with_name("kubeconfig")).write_text(json.dumps(config))
        programs = Path(from_conda("kubectl", _PACKAGES["kubectl"])).parent
        env = {k: v for k, v in os.environ.items() if not k.startswith("KUBE")}
        env |= {"KUBECONFIG": str(kubeconfig), "PATH": f"{programs}:{env['PATH']}"}
        return subprocess.run(
            ["bash", script],
            cwd=script.parent,
            env=env,
            capture_output=True,
            text=True,
            check=False,
        )

    def get(self, resource: str) -> Any:
        return json.loads(self.run(f"kubectl get {resource} --output=json"))

    def apply(self, manifest: object) -> None:
        self.run("kubectl apply --filename=-", json.dumps(manifest).encode())

    def pods(self, selector: str) -> dict[str, Any]:
        return {pod["metadata"]["name"]: pod for pod in self.get(f"pods -l {selector}")["items"]}

    def start_pod(self, name: str, spec: object) -> None:
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
        wait(lambda: is_ready(self.get(f"pod/{name}")))

    def execute(self, pod: str, script: str, stdin: bytes = b"", *, check: bool = True) -> str:
        """Run a shell script in a pod, and return its output."""
        # BusyBox 1.35 execs the last command of a script. If that command redirects stdout,
        # containerd 1.6.20 truncates stdin, and kubectl 1.34 still exits with 0.
        script += "\nexit"
        command = f"kubectl exec {'--stdin' if stdin else ''} {pod} -- sh -ec {shlex.quote(script)}"
        return self.run(command, stdin, check=check)

    def describe(self) -> str:
        """Return the pods, the warnings and the end of each log."""
        commands = ["get pods --output=wide", "events --types=Warning"]
        pods = self.run("kubectl get pods --output=name", check=False).split()
        commands += [f"logs {pod} --prefix --tail=20" for pod in pods]
        return "".join(self.run(f"kubectl {each}", check=False) for each in commands)


class Release:
    """The chart, installed under the name "waypost"."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace

    def upgrade(self, values: str, *, waits: bool = True) -> None:
        """Install the chart, or change some of its values."""
        repository, _, tag = self.namespace.image.rpartition(":")
        # Several releases must fit on one small machine.
        small = [f"{each}resources.requests.cpu=20m" for each in ("", "agents.", "sync.", "jobs.")]
        command = (
            f"helm upgrade waypost '{ROOT}/deploy/helm' --install --reuse-values "
            f"--set=image.repository={repository},image.tag={tag},antiAffinity=false "
            f"--set={','.join(small)},{values} --timeout={TIMEOUT_S}s {'--wait' if waits else ''}"
        )
        try:
            self.namespace.run(command)
        except AssertionError as error:
            # pytest does not show the output of the teardown if a fixture fails.
            error.add_note(self.namespace.describe())
            raise

    def pods(self, component: str) -> dict[str, Any]:
        return self.namespace.pods(f"app.kubernetes.io/component={component}")

    def waypost(self, command: str, ordinal: int = 0, *, check: bool = True) -> str:
        """Run a command as an admin, and return its output."""
        return self.namespace.execute(f"waypost-{ordinal}", f"waypost {command}", check=check)

    def allow(self, name: str) -> str:
        """Create an identity, and return its connection string."""
        return self.waypost(f"allow {name} {SECRET}").strip().removeprefix("WAYPOST=")
