# Where the agent's image is; deploy/image builds one.
image:
  repository: ""                # has to be given: registry.example.org/darter
  tag: ""                       # appVersion of the chart, unless given
  digest: ""                    # sha256:..., in place of the tag
  pullPolicy: IfNotPresent
pullSecrets: []                 # names of Secrets with credentials for that registry

# The agents' configuration. Keys that are not here are in `darter config default`, with their reasons.
config:
  node:
    cluster: dc1                # one per data centre; a swarm never spans two
  cache:
    max_size: 20GiB
    min_free: 25%               # a kubelet that begins to delete images does so until 20 % are free
  registries: {}                # "registry.example.org": {ca_file: /etc/darter/config/registry-ca.crt}
  # repositories: {"registry.example.org/team/*": {shared: true, keep: 3}}      see docs/images.md
  hijack:
    hosts: []                   # registries of nodes with docker: see docker.ca
files: {}                       # beside the configuration: {registry-ca.crt: "-----BEGIN CERTIFICATE-----..."}
env: []                         # of the agents: [{name: HTTPS_PROXY, value: "http://proxy.example.org:3128"}]

# The agents trust the CAs of their image. This has those of the DaemonSet trust the CAs of their nodes instead: the file in which each node
# has them, as /etc/ssl/certs/ca-certificates.crt (Debian, Ubuntu) or /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem (Red Hat).
nodeCAs: ""

# Tells the nodes' containerd to ask the agent for images of config.registries. An init container writes to /etc and /var of the node for that,
# and takes it back when the chart goes. It is the containerd that runs the pod; system, k3s, rke2, k0s or microk8s name another.
containerd: false

# The key of a taint that new nodes begin with. Each agent takes it off its node once it is ready, so that the node's first images come
# from the others. Takes the right to change nodes. README.md says how nodes get it.
startupTaint: ""                # startup-taint.cluster-autoscaler.kubernetes.io/darter

# Has peers get what the nodes' containerd has already: /var/lib/containerd/io.containerd.content.v1.content/blobs, or where k3s and
# others have it. It is mounted read-only.
runtimeBlobs: ""

# Has the agents list containerd's images, so that config.repositories covers those that were imported or built on a node:
# /run/containerd/containerd.sock. Access to it is as good as root on the node. It implies runtimeBlobs at the usual path.
runtimeSocket: ""

# A Service for pods that take models: with HF_ENDPOINT=http://darter-models.NAMESPACE/hf each gets them from its own node's agent. Port 65003 of
# the nodes is open for that; who reaches it asks the hub of models, with rights of his own, and nothing else.
models: false

docker:
  ca: ""                        # a Secret with ca.crt and ca.key, for nodes with docker: deploy/kustomize/README.md says how

# Whoever knows the cluster's secret is a member.
secret:
  existing: ""                  # a Secret with the key `secret`. Without one a secret is made at the first installation, and kept

discovery: endpoints            # endpoints of a Service; `nodes` takes the right to list the cluster's nodes

# Agents choose most of their peers within their node's zone (its label topology.kubernetes.io/zone); takes the right to read nodes.
zones: true

# Members that stay where nodes come and go: each keeps a part of what the nodes have pulled. Two are enough.
seeds: 0
seedStorage:                    # of each; Kubernetes lets nobody change it later
  size: 25Gi                    # the cache takes three quarters of it (cache.min_free)
  className: ""                 # the cluster's default, unless given

# A PodMonitor for the Prometheus operator. The admin port is then open at the address of every node and seed. It gives metrics to
# whoever reaches it, and all else to those who show config.admin.token_file.
podMonitor: false
monitor:                        # what the PodMonitor says
  labels: {}                    # {release: kube-prometheus-stack}: a Prometheus takes only those with the labels that it looks for
  interval: ""                  # that of Prometheus, unless given
  relabelings: []
  metricRelabelings: []
alerts:                         # a PrometheusRule for the Prometheus operator
  enabled: false
  labels: {}                    # as monitor.labels
dashboard:                      # a ConfigMap that Grafana's sidecar takes
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}               # {grafana_folder: Infrastructure}

# The agents' pods.
resources:                      # of seeds, too
  requests: {cpu: 100m, memory: 64Mi}
  limits: {memory: 1Gi}         # most of it is for file pages that wait to be written; a limit on CPU would slow pulls down
priorityClassName: system-node-critical
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:        # kubectl label node NODE darter-agent=off
        - matchExpressions: [{key: darter-agent, operator: NotIn, values: ["off"]}]
updateStrategy:
  type: RollingUpdate
  rollingUpdate: {maxUnavailable: 10%}
labels: {}                      # of all objects
podLabels: {}                   # of seeds, too
podAnnotations: {}              # of seeds, too

# What a pod has to stop: 15 s more than config.drain, in which clients finish what they are getting. That is 60s unless given.
gracePeriodSeconds: 75

selinux: false                  # for nodes that enforce it
