# Has every node pull a version of the agent in advance: see "Moving from systemd to a pod" in ../../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kube-system
resources:
  - daemonset.yaml
# The next version.
images:
  - name: darter
    newName: registry.example.org/darter
    newTag: 0.6.0
