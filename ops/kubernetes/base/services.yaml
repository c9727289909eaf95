# Gives each node its name, such as raftkv-1.raftkv.
apiVersion: v1
kind: Service
metadata:
  name: raftkv
spec:
  clusterIP: None
  # The nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: standalone, port: 6379, targetPort: standalone}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    - {name: cluster, port: 7001, targetPort: cluster}
    - {name: peer, port: 17001, targetPort: peer}
---
# For clients and joining nodes: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-client
spec:
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: standalone, port: 6379, targetPort: standalone}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    - {name: cluster, port: 7001, targetPort: cluster}
    - {name: http, port: 8001, targetPort: http}
    - {name: peer, port: 17001, targetPort: peer}
