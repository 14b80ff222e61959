apiVersion: v2
name: waypost
description: A service registry with client-side load balancing.
type: application
version: 1.0.0
appVersion: 1.0.0
kubeVersion: ">=1.26.0-0" # For the internalTrafficPolicy of the agents.
