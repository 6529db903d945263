apiVersion: v2
name: bitnexus-ledger
description: A replicated double-entry ledger. See docs/operate/kubernetes.md.
version: 0.13.0
kubeVersion: ">=1.29.0-0"
