apiVersion: v2
name: fanfare
description: Ordered, resumable publish/subscribe and task queues on PostgreSQL or SQLite
version: 0.11.0
appVersion: "0.11.0"
# gRPC probes are stable since Kubernetes 1.27.
kubeVersion: ">=1.27.0-0"
