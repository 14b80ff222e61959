"""Installs and deploys on machines with a real systemd."""
