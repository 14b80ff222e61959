"""The native API, a framed TCP protocol used by the client libraries and the CLI."""
