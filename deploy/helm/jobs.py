"""The programs of the chart's Jobs. The first argument is ``scale-down`` or ``trust``.

Both programs act as an admin, with the cluster secret.
"""

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import time
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
RULE_PREFIX = "helm-"
"""The start of the name of each trust rule that the chart manages."""
RETRY_S = 3
"""The delay between attempts. It is short, because agents and syncs wait for their rules."""


def api_server() -> str:
    """Return the ``host:port`` of the Kubernetes API, which is the same in all pods."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def request(method: str, resource: str, patch: object = None) -> bool:
    """Send a request for an object in the pod's namespace. Return False if it does not exist."""
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    # The strict check would reject the CA of an older cluster, which lacks some X.509 extensions.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    namespace, token = ((ACCOUNT / name).read_text() for name in ("namespace", "token"))
    path, body = f"/api/v1/namespaces/{namespace}/{resource}", None
    headers = {"Authorization": f"Bearer {token}"}
    if patch is not None:
        body, headers["Content-Type"] = json.dumps(patch), "application/json-patch+json"
    connection = HTTPSConnection(api_server(), context=context, timeout=30)
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    if response.status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
        raise OSError(f"{method} {path} failed: {response.read().decode()}")
    return response.status == HTTPStatus.OK


def waypost(*arguments: str) -> Any:
    """Run a command as an admin, and return its parsed output."""
    command = ["waypost", *arguments, "--json", "--secret-file=/etc/waypost/secret"]
    result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if result.returncode:
        raise ChildProcessError(
            f"'waypost {' '.join(arguments[:2])}' failed. Check that the nodes are running, and "
            "that the Secret has the current cluster secret."
        )
    return json.loads(result.stdout)


def scale_down(pods: list[str]) -> None:
    """Remove pods from the cluster, and delete their volumes.

    Helm runs this before each upgrade and rollback. The pods are then still running, so the cluster
    keeps its quorum. A removed member cannot rejoin with its old data, so its volume must go.

    If none of the pods has a volume, the function does not contact the cluster. An upgrade can
    therefore repair a cluster that is down.
    """
    surplus = [pod for pod in pods if request("GET", f"persistentvolumeclaims/data-{pod}")]
    if not surplus:
        return
    members = waypost("cluster", "status")["members"]
    # Removing a running member first could leave too few running members for a quorum.
    for member in sorted(members, key=lambda member: member["role"] != "away"):
        if member["name"] in surplus:
            waypost("cluster", "remove", member["name"])
    for pod in surplus:
        request("DELETE", f"persistentvolumeclaims/data-{pod}")


def trust(config_map: str, audience: str, token_file: str, rules: dict[str, list[str]]) -> None:
    """Make ``rules`` the chart's only trust rules, and publish their connection strings.

    A pod mounts the ConfigMap's key for its rule, so it does not start before the rule exists.
    """
    for rule in waypost("list", "trust-rules")["rules"]:
        name = rule["name"]
        if name.startswith(RULE_PREFIX) and rule["audience"] == audience and name not in rules:
            waypost("trust", "remove", name)
    payload = (ACCOUNT / "token").read_text().split(".")[1]
    common = [
        f"--issuer={json.loads(base64.urlsafe_b64decode(payload + '=='))['iss']}",
        f"--audience={audience}",
        # The API server has the keys, even if the issuer is a URL that the nodes cannot reach.
        f"--jwks-url=https://{api_server()}/openid/v1/jwks",
        f"--issuer-ca-file={ACCOUNT}/ca.crt",
        f"--issuer-token-file={ACCOUNT}/token",
    ]
    servers = {}
    for name, options in rules.items():
        # The values describe the whole rule, so it has no namespace unless its options name one.
        added = waypost("trust", "add", name, "--replace", "--namespace=/", *common, *options)
        fingerprint = added["waypost"].rpartition("#")[2]
        servers[name] = f"jwt:{token_file}@{os.environ['WAYPOST']}#{fingerprint}"
    patch = [{"op": "add", "path": "/data", "value": servers}]
    if not request("PATCH", f"configmaps/{config_map}", patch):
        raise OSError(f"The ConfigMap {config_map} does not exist. Run 'helm upgrade'.")


def main(program: str, *arguments: str) -> None:
    """Run one of the programs."""
    # Process 1 ignores SIGTERM by default, so an old Job could undo the work of its successor.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("The Job was stopped."))
    if program == "scale-down":
        try:
            scale_down(list(arguments))
        except OSError as error:
            sys.exit(f"{error} To repair a cluster that is down, upgrade with --no-hooks.")
        return
    # The nodes may still be waiting for their volumes, so no number of attempts is enough.
    while True:
        try:
            trust(**json.loads(arguments[0]))
        except (OSError, HTTPException) as error:
            sys.stderr.write(f"{error} Retrying in {RETRY_S} s.\n")
            time.sleep(RETRY_S)
        else:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
