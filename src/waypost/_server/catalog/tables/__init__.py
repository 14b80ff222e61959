"""The catalog's tables and indexes. The command handlers are in the packages beside this one."""
