"""The operations that every API calls."""
