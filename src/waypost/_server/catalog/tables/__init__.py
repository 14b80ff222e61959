"""This package contains the catalog's tables and indexes, but no command handlers."""
