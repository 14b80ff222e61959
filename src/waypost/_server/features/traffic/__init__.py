"""The traffic that consumers report, which nodes aggregate outside the log."""
