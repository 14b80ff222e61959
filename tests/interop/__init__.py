"""Test each API with the unmodified third-party clients of its protocol."""
