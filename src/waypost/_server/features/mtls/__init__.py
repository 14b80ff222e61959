"""The registry's part of mutual TLS between services."""
