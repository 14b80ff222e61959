apiVersion: v2
name: waypost
description: A service registry with which services call each other by name, with load balancing and retries, mutual TLS and automatic rollbacks.
type: application
version: 1.3.0
appVersion: 1.3.0
kubeVersion: ">=1.26.0-0" # For the internalTrafficPolicy of the agents.
