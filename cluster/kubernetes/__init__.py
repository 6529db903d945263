"""Operates a release of the Helm chart in docs/deploy/chart. See README.md."""
