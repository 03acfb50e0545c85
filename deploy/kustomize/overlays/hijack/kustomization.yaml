# As the default, for nodes with docker: the agent ends the TLS of the hosts that `hijack.hosts` of its configuration names, with
# a CA from the Secret `darter-ca`. How that is made: "Nodes with docker" in ../../README.md.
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
