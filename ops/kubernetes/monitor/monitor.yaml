apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: raftkv
spec:
  selector:
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [raftkv, raftkv-shard]}]
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      relabelings: [{targetLabel: job, replacement: raftkv}]
      basicAuth:
        username: {name: raftkv-monitor, key: username}
        password: {name: raftkv-monitor, key: password}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv-monitor
spec:
  podSelector:
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [raftkv, raftkv-shard]}]
  policyTypes: [Ingress]
  ingress:
    - from:
        # The namespace of Prometheus.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: http}]
