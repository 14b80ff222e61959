"""Bundles the whole server and the extensions with their data, which are imported lazily."""

from waypost._pyinstaller import PACKAGE, modules_in

_DATA = PACKAGE / "_server/api/rest/console", *PACKAGE.glob("_compat/*/vendor")

hiddenimports = modules_in("_server") + modules_in("_compat")
# Only xDS, etcd and Kubernetes need these large libraries, and an embedded registry uses none.
excludedimports = ["grpc", "lightkube"]
datas = [(str(folder), folder.relative_to(PACKAGE.parent).as_posix()) for folder in _DATA]
