{{- $name := include "raftkv.name" . -}}
# The currently installed values. Jobs read them at run time, because a rollback does not re-render templates.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- include "raftkv.metadata" . | nindent 2 }}
data:
  replicas: {{ quote .Values.replicas }}
  shards: {{ include "raftkv.shards" . | quote }}
  tls: "{{ not (empty .Values.tls.secret) }}"
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-prepare
  {{- include "raftkv.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Shorter than Helm's default timeout, so that the job cannot remove members after Helm times out.
  activeDeadlineSeconds: 280
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "prepare") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" (dict "Values" .Values "Release" .Release "optionalSecrets" true) | nindent 6 }}
      restartPolicy: Never
      containers:
        {{- include "raftkv.script" (list . "prepare") | nindent 8 }}
            - {name: REPLICAS, value: {{ quote .Values.replicas }}}
            - {name: SHARDS, value: {{ include "raftkv.shards" . | quote }}}
            {{- range list "replicas" "shards" "tls" }}
            - name: INSTALLED_{{ upper . }}
              valueFrom: {configMapKeyRef: {name: {{ $name }}, key: {{ . }}, optional: true}}
            {{- end }}
            - {name: POD, value: {{ $name }}-1}
            - {name: ZONE, value: ""}
            {{- include "raftkv.settingsEnv" (list . 1) | trim | nindent 12 }}
{{- if and .Values.replicas (not .Values.maintenance) }}
---
# Not a hook: with --wait, a hook would wait for ready pods, and a new pod waits until this job adds it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-setup-{{ include "raftkv.jobSuffix" . }}
  {{- include "raftkv.metadata" . | nindent 2 }}
    app.kubernetes.io/component: setup
spec:
  backoffLimit: 100
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "setup") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      # Helm can leave the job of a failed upgrade behind. It must not restore an older size, so each container
      # reads the size when it starts.
      initContainers:
        {{- include "raftkv.script" (list . "join") | nindent 8 }}
            {{- include "raftkv.installedSizeEnv" . | nindent 12 }}
      containers:
        {{- include "raftkv.script" (list . "setup") | nindent 8 }}
            {{- include "raftkv.installedSizeEnv" . | nindent 12 }}
            - {name: METRICS, value: {{ quote .Values.metrics.enabled }}}
            - {name: BACKUP, value: "{{ not (empty .Values.backup.url) }}"}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ quote .Release.Namespace }}
  {{- /* This includes the annotation that makes the pod a test hook. */}}
  {{- include "raftkv.podMetadata" (list . "test") | nindent 2 }}
spec:
  {{- include "raftkv.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    {{- include "raftkv.script" (list . "test") | nindent 4 }}
