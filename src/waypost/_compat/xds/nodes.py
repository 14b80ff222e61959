"""The text with which an xDS client's bootstrap file selects a default namespace."""

from typing import Final

# The text before the namespace in `node.cluster`. Envoy and every gRPC library send that field on
# all of their streams. A gRPC bootstrap file cannot set headers, and `node.metadata` can be slow to
# parse.
NAMESPACE_PREFIX: Final = "namespace:"
