"""The write path, from admission to the applied log entry."""
