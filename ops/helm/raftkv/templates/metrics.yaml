{{- $name := include "raftkv.name" . }}
{{- if and .Values.metrics.enabled .Values.metrics.podMonitor }}
---
# A PodMonitor can only read the user name from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics
  {{- include "raftkv.metadata" . | nindent 2 }}
data:
  username: {{ b64enc "prometheus" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  {{- include "raftkv.metadata" . | nindent 2 }}
    {{- with .Values.metrics.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "raftkv.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      relabelings:
        # The alerts expect one job per cluster, with a name that starts with "raftkv".
        - {targetLabel: job, replacement: raftkv/{{ .Release.Namespace }}/{{ .Release.Name }}}
        # Pod names are stable, unlike pod IP addresses.
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      basicAuth:
        username: {name: {{ $name }}-metrics, key: username}
        password: {name: {{ include "raftkv.secret" . | quote }}, key: metrics.password}
      {{- with .Values.tls.secret }}
      scheme: https
      tlsConfig:
        serverName: {{ include "raftkv.service" $ }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
{{- end }}
{{- if and .Values.metrics.enabled .Values.metrics.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "raftkv.metadata" . | nindent 2 }}
    {{- with .Values.metrics.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
