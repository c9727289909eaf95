{{/* The spec of a pod that mounts the backups. More fields of its container may follow. */}}
{{- define "raftkv.backupPod" -}}
{{ include "raftkv.pod" . }}
      items: [{key: backup.password, path: requirepass}]
  - name: backups
    persistentVolumeClaim: {claimName: {{ include "raftkv.name" . }}-backups}
restartPolicy: Never
containers:
  - name: backup
    {{- include "raftkv.container" . | nindent 4 }}
      - {name: backups, mountPath: /backups}
    {{- include "raftkv.toolResources" . | nindent 4 }}
{{- end }}

{{- if .Values.backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftkv.name" . }}-backup
  {{- include "raftkv.metadata" . | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: Etc/UTC
  suspend: {{ or .Values.maintenance (not .Values.replicas) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A run that hangs would keep the next one from starting.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            {{- include "raftkv.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "raftkv.backupPod" . | nindent 10 }}
              env:
                {{- include "raftkv.loginEnv" . | nindent 16 }}
              # Not the Service for clients: a backup must come from one node, also after a reconnect.
              args:
                - backup
                {{- range include "raftkv.members" (list . 1) | splitList "," | reverse }}
                - --node={{ . }}
                {{- end }}
                - --keep={{ .Values.backup.keep }}
                - --user=backup
                - /backups
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "raftkv.name" . }}-backups
  {{- include "raftkv.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "raftkv.claim" .Values.backup.storage | nindent 2 }}
---
# Most storage classes bind a claim only when a pod uses it, and --wait waits for that. During maintenance, the pod
# stays, so that you can copy a backup from it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftkv.name" . }}-backups-{{ include "raftkv.jobSuffix" . }}
  {{- include "raftkv.metadata" . | nindent 2 }}
spec:
  template:
    metadata:
      labels:
        {{- include "raftkv.labels" . | nindent 8 }}
        app.kubernetes.io/component: backups
    spec:
      {{- include "raftkv.backupPod" . | nindent 6 }}
          command: {{ .Values.maintenance | ternary "[tini, --, sleep, infinity]" "[ls, /backups]" }}
{{- end }}
