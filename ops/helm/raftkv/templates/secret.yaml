{{- if not (or .Values.existingSecret (lookup "v1" "Secret" .Release.Namespace (include "raftkv.name" .))) }}
# Created as a hook, so that upgrades, rollbacks and uninstalls never change or delete it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "raftkv.name" . }}
  {{- include "raftkv.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "-1"
data:
  {{- range list "requirepass" "cluster.secret" "metrics.password" "backup.password" }}
  {{ . }}: {{ randAlphaNum 48 | b64enc }}
  {{- end }}
{{- end }}
