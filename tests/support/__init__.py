"""The helpers that the tests of all lanes share."""
