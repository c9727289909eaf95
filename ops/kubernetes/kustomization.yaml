# Three nodes, for Kubernetes 1.31 or newer. Create the secrets first, as docs/operate/install.md shows.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: raftkv

# Build the image from docker/Dockerfile, push it to your registry, and name it here.
images:
  - {name: raftkv, newName: registry.example.com/raftkv, newTag: 0.1.0}

resources:
  - base
  - network.yaml
#  - shard2   # another shard, after `raftkv shard init`

# The name of the Secret includes a hash of its content, so a change restarts the nodes one by one.
secretGenerator:
  - name: raftkv
    files: [secrets/requirepass, secrets/cluster.secret]

components:
#  - join     # enable this after the first start, so that a node with a lost volume can be replaced
#  - shard1   # enable this after `raftkv shard init`
#  - backup   # a daily backup, see docs/operate/members.md
#  - monitor  # a PodMonitor, which needs the Prometheus Operator
