# Gives each node a DNS name. All shards share this domain, so one wildcard certificate also covers future shards.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}
  {{- include "raftkv.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # The nodes must find each other to become ready, and a terminating pod still votes.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftkv.nodeLabels" . | nindent 4 }}
  ports:
    - {name: cluster, port: 7001, targetPort: cluster}
    - {name: peer, port: 17001, targetPort: peer}
---
# Routes clients to any ready node of shard 1.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-client
  {{- include "raftkv.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "raftkv.shardLabels" (list . 1) | nindent 4 }}
  ports:
    - {name: standalone, port: 6379, targetPort: standalone}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    - {name: cluster, port: 7001, targetPort: cluster}
    - {name: http, port: 8001, targetPort: http}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftkv.name" . }}
  {{- include "raftkv.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftkv.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftkv.nodeLabels" . | nindent 14 }}
      ports: [{port: peer}]
    - from:
        # This release's jobs, and CLI commands run in its node pods.
        - podSelector:
            matchLabels:
              {{- include "raftkv.labels" . | nindent 14 }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
      ports: [{port: standalone}, {port: sentinel}, {port: cluster}, {port: http}]
    {{- if .Values.metrics.enabled }}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.metrics.prometheusNamespace }}}
      ports: [{port: http}]
    {{- end }}
{{- end }}
