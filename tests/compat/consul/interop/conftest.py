from tests.interop.rest_client import api, cluster  # noqa: F401
