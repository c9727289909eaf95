"""Tests of the Helm chart in a real Kubernetes cluster: `make test-kubernetes`."""
