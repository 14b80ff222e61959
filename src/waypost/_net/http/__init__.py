"""HTTP messages and connections."""
