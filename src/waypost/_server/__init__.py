"""The registry server. It needs the extra ``waypost[server]``."""
