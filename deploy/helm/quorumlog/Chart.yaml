apiVersion: v2
name: quorumlog
description: A replicated log and message queue, with mutual TLS
type: application
version: 0.9.0
appVersion: 0.9.0
# For sidecar containers, ordinals that begin at 1, and the label with a pod's ordinal.
kubeVersion: ">=1.29.0-0"
