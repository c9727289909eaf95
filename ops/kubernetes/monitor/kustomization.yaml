apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [monitor.yaml]
secretGenerator:
  - name: raftkv-monitor
    literals: [username=prometheus]
    files: [secrets/password]
    # Kustomize would not add the hash to the names in the PodMonitor.
    options: {disableNameSuffixHash: true}
