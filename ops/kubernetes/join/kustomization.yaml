# For a cluster or shard that has formed. Nodes take their id from their volume, and one with an empty volume joins.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  # Each other shard decides for itself. It gets this label after its own components.
  - target: {kind: StatefulSet, labelSelector: "!raftkv-shard"}
    patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: raftkv
      spec:
        template:
          spec:
            containers:
              - name: raftkv
                env:
                  # First, because a variable can only refer to those before it.
                  - name: NAMESPACE
                  - name: SUFFIX
                  - name: POD
                    valueFrom: {fieldRef: {fieldPath: metadata.name}}
                  - {name: RAFTKV_ANNOUNCE_HOST, value: $(POD).raftkv$(SUFFIX).$(NAMESPACE).svc}
                  - {name: RAFTKV_JOIN, value: "raftkv-client$(SUFFIX).$(NAMESPACE).svc:7001"}
                  - {name: RAFTKV_NODE_ID, $patch: delete}
                  - {name: RAFTKV_MEMBERS, $patch: delete}
