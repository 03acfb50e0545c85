# As the default, for nodes that enforce SELinux.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kube-system
# `bases`, which new versions only warn of, since the kustomize within old versions of kubectl knows nothing else.
bases:
  - ../../base
  - ../../components/endpointslices
patchesStrategicMerge:
  - daemonset.yaml
# Where your image is.
images:
  - name: darter
    newName: registry.example.org/darter
    newTag: 0.5.0
