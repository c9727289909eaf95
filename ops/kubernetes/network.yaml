apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv
spec:
  podSelector:
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [raftkv, raftkv-shard]}]
  policyTypes: [Ingress]
  ingress:
    # The other nodes, of all shards. `raftkv status` in a node's pod uses their client port.
    - from:
        - podSelector:
            matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [raftkv, raftkv-shard]}]
      ports: [{port: peer}, {port: cluster}]
    # Pods with this label, in any namespace.
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: {raftkv-client: "true"}
      ports: [{port: standalone}, {port: sentinel}, {port: cluster}, {port: http}]
