apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: raftkv
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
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
    matchLabels: {app.kubernetes.io/name: raftkv}
  policyTypes: [Ingress]
  ingress:
    - from:
        # The namespace of Prometheus.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: http}]
