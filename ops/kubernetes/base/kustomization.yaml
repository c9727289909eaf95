# One Raft group. As it is, that is a cluster without shards, or shard 1.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [nodes.yaml, services.yaml]
