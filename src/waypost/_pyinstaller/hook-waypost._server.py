"""Bundles the whole server with its console, because the server imports its APIs lazily."""

from waypost._pyinstaller import PACKAGE, modules_in

_CONSOLE = "_server/api/rest/console"

hiddenimports = modules_in("_server")
# Only xDS, etcd and Kubernetes need these large libraries, and an embedded registry uses none.
excludedimports = ["grpc", "lightkube"]
datas = [(str(PACKAGE / _CONSOLE), f"waypost/{_CONSOLE}")]
