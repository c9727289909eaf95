apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
spec:
  serviceName: raftkv
  # At the first start, this must match RAFTKV_MEMBERS.
  replicas: 3
  # The number of a pod is the id of its initial member.
  ordinals: {start: 1}
  # A new cluster needs all its nodes before one of them is ready. Updates still go one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftkv}
    spec:
      # Otherwise each Service named raftkv... adds variables that look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # A node first finishes its running command, which may take busy_ms_max.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        # Two nodes of a group on one machine would fail together. Remove this to try raftkv on one machine.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: raftkv}
      containers:
        - name: raftkv
          image: raftkv
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Such as -shard2. It is empty without shards, and in shard 1.
            - name: SUFFIX
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['raftkv-suffix']"}}
            - name: RAFTKV_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: RAFTKV_MEMBERS
              value: >-
                1=raftkv$(SUFFIX)-1.raftkv$(SUFFIX).$(NAMESPACE).svc:7001,
                2=raftkv$(SUFFIX)-2.raftkv$(SUFFIX).$(NAMESPACE).svc:7001,
                3=raftkv$(SUFFIX)-3.raftkv$(SUFFIX).$(NAMESPACE).svc:7001
            - {name: RAFTKV_BIND, value: 0.0.0.0}
            - {name: RAFTKV_STANDALONE_PORT, value: "6379"}
            - {name: RAFTKV_SENTINEL_PORT, value: "26379"}
            # The root of the volume belongs to root, so the node could not make it private.
            - {name: RAFTKV_DATA_DIR, value: /data/raftkv}
            - {name: RAFTKV_REQUIREPASS_FILE, value: /etc/raftkv/requirepass}
            - {name: RAFTKV_CLUSTER_SECRET_FILE, value: /etc/raftkv/cluster.secret}
          ports:
            - {name: standalone, containerPort: 6379}
            - {name: sentinel, containerPort: 26379}
            - {name: cluster, containerPort: 7001}
            - {name: http, containerPort: 8001}
            - {name: peer, containerPort: 17001}
          # There is no liveness probe: the watchdog kills a node that hangs, and a restart helps no other.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            # A node that runs a long command answers nothing for up to busy_ms_max. Three timeouts take longer.
            timeoutSeconds: 32
            failureThreshold: 3
          # See docs/operate/install.md. A CPU limit would pause the leader, and with it all clients.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}  # the node sizes its caches and limits by this
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /etc/raftkv, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: raftkv, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
