"""The engine that drives a node's replicated log and stores it on the local disk or in etcd."""
