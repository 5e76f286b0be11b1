apiVersion: v2
name: trivet
description: Traffic intercepts, eBPF modules and node debugging behind a replicated manager
type: application
version: 0.1.0
appVersion: dev
# ServiceAccount tokens name the pod's node since 1.30.
kubeVersion: ">=1.30.0-0"
