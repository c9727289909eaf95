# For a cluster that has become shard 1. If it loses all its volumes, it does not claim all slots again.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, labelSelector: "!raftkv-shard"}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: RAFTKV_SHARD, value: "1"}
