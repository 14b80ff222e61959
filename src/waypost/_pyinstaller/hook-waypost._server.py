"""Bundles the whole server with its data, because the server imports its APIs lazily."""

from waypost._pyinstaller import PACKAGE, modules_in

_DATA = ("_server/api/rest/console", "_server/api/xds/vendor")

hiddenimports = modules_in("_server")
# Only xDS, etcd and Kubernetes need these large libraries, and an embedded registry uses none.
excludedimports = ["grpc", "lightkube"]
datas = [(str(PACKAGE / folder), f"waypost/{folder}") for folder in _DATA]
