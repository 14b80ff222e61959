"""The readiness probe of the nodes. The argument is the name of their StatefulSet and Service.

A node without a quorum fails ``/readyz``, but still serves lookups and logins. Its pod stays ready
only if most pods are down. Otherwise, the other pods serve the clients better, and an update or a
drain that counted on this pod would stop one that the quorum needs.
"""

import os
import socket
import sys


def are_most_pods_down(name: str) -> bool:
    """Query Kubernetes, because a node cannot distinguish failed peers from its own isolation."""
    # These imports would multiply the CPU time of a healthy node's probe.
    import json
    import ssl
    from http.client import HTTPSConnection
    from pathlib import Path
    from typing import Any

    account = Path("/var/run/secrets/kubernetes.io/serviceaccount")
    namespace, token = ((account / file).read_text() for file in ("namespace", "token"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(account / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    connection = HTTPSConnection(host, int(port), context=context)

    def get(group: str, resource: str) -> Any:
        path = f"/apis/{group}/v1/namespaces/{namespace}/{resource}"
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        return json.load(connection.getresponse())

    selector = f"labelSelector=kubernetes.io/service-name={name}"
    ready = {
        endpoint["targetRef"]["name"]
        for item in get("discovery.k8s.io", f"endpointslices?{selector}")["items"]
        for endpoint in item["endpoints"] or ()
        if endpoint["conditions"]["ready"]
    }
    replicas: int = get("apps", f"statefulsets/{name}")["spec"]["replicas"]
    return len(ready - {os.environ["POD"]}) < replicas / 2


def main(name: str) -> None:
    """Exit with the reason if the pod is not ready."""
    # A node opens this port only when it has the registry's data.
    with socket.socket() as node:
        node.connect(("127.0.0.1", 8500))
        node.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        head, _, body = node.makefile("rb").read().decode().partition("\r\n\r\n")
    if not (head.startswith("HTTP/1.1 200") or (head and are_most_pods_down(name))):
        sys.exit(body)


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except OSError as error:
        sys.exit(str(error))
