apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftkv-backup
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A run that hangs would keep the next one from starting.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {app.kubernetes.io/name: raftkv-backup, raftkv-client: "true"}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: raftkv
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
              # Not the Service raftkv-client: a backup must come from one node, also after a reconnect.
              args:
                - backup
                - --node=raftkv-3.raftkv.$(NAMESPACE).svc:7001
                - --node=raftkv-2.raftkv.$(NAMESPACE).svc:7001
                - --node=raftkv-1.raftkv.$(NAMESPACE).svc:7001
                - --keep=14
                - --user=backup
                - --password-file=/etc/raftkv/password
                - /backups
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 1Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secrets, mountPath: /etc/raftkv, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: raftkv-backups}
            - name: secrets
              secret: {secretName: raftkv-backup, defaultMode: 0440}
---
# Room for 15 backups of 3 GB. Choose a storage class that does not fail together with that of the nodes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftkv-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
