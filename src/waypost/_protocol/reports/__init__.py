"""The traffic reports that callers, gateways and servers send."""
