"""The log under a registry: drives its members, and keeps it on this disk or in an etcd."""
