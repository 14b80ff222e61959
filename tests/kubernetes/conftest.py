import os
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kubernetes.cluster import Namespace, Release


def given_cluster() -> tuple[Path, str]:
    """Return the kubeconfig and the image. ``$KUBECONFIG`` is ignored, as it may be production."""
    kubeconfig = Path(os.environ.get("TEST_KUBECONFIG", "")).expanduser().resolve()
    image = os.environ.get("TEST_IMAGE", "")
    if not kubeconfig.is_file() or ":" not in image:
        pytest.fail(
            "These tests need a disposable cluster that has Waypost's image. Run "
            "'make test-kubernetes TEST_KUBECONFIG=FILE TEST_IMAGE=NAME:TAG'.",
            pytrace=False,
        )
    if kubeconfig == (Path.home() / ".kube/config").resolve():
        pytest.fail(
            "TEST_KUBECONFIG is your default kubeconfig. Give the disposable cluster its own file.",
            pytrace=False,
        )
    return kubeconfig, image


@pytest.fixture
def new_namespace() -> Iterator[Callable[[], Namespace]]:
    """Create namespaces, which are deleted after the test."""
    kubeconfig, image = given_cluster()
    namespaces: list[Namespace] = []

    def create() -> Namespace:
        namespace = Namespace(f"test-{secrets.token_hex(4)}", kubeconfig, image)
        namespace.run(f"kubectl create namespace {namespace.name}")
        namespaces.append(namespace)
        namespace.run("kubectl wait --for=create serviceaccount/default")
        return namespace

    yield create
    for each in namespaces:
        print(each.describe())  # pytest shows this after a failure.
        each.run(f"kubectl delete namespace {each.name} --wait=false")


@pytest.fixture
def release(new_namespace: Callable[[], Namespace]) -> Release:
    """A release that is not installed yet, at the Pod Security level "restricted"."""
    namespace = new_namespace()
    label = "pod-security.kubernetes.io/enforce=restricted"
    namespace.run(f"kubectl label namespace {namespace.name} {label}")
    return Release(namespace)
