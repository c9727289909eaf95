# A second shard. For the next one, copy this folder and change the number in three places.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]

nameSuffix: -shard2
commonAnnotations: {raftkv-suffix: -shard2}
labels:
  # Shard 1 selects its pods by the name alone, and a selector can't be changed. So the others have another name.
  - pairs: {app.kubernetes.io/name: raftkv-shard, raftkv-shard: "2"}
    includeSelectors: true

components:
  - ../shard
#  - ../join  # enable this after the first start of this shard
