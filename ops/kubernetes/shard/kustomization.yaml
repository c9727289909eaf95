# What all shards except shard 1 have in common. They register with it, and have no standalone and Sentinel ports.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |-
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
                  - name: RAFTKV_SHARD
                    valueFrom: {fieldRef: {fieldPath: "metadata.labels['raftkv-shard']"}}
                  - name: RAFTKV_FIRST_SHARD
                    value: >-
                      raftkv-1.raftkv.$(NAMESPACE).svc:7001,
                      raftkv-2.raftkv.$(NAMESPACE).svc:7001,
                      raftkv-3.raftkv.$(NAMESPACE).svc:7001
                  - {name: RAFTKV_STANDALONE_PORT, value: "0"}
                  - {name: RAFTKV_SENTINEL_PORT, value: "0"}
                ports:
                  - {containerPort: 6379, $patch: delete}
                  - {containerPort: 26379, $patch: delete}
  - target: {kind: Service}
    patch: |-
      apiVersion: v1
      kind: Service
      metadata:
        name: any
      spec:
        ports:
          - {port: 6379, $patch: delete}
          - {port: 26379, $patch: delete}
