"""The frames and messages of the native protocol, and the commands of the replicated log."""
