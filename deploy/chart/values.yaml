# The agent's image. Each release includes one, and deploy/image builds one.
image:
  repository: ""                # required, as in registry.example.org/darter-agent
  tag: ""                       # defaults to the chart's appVersion
  digest: ""                    # sha256:..., used instead of the tag
  pullPolicy: IfNotPresent
pullSecrets: []                 # names of Secrets with credentials for that registry

# The agents' configuration. `darter config default` lists and explains every key.
config:
  node:
    cluster: dc1                # one name per data centre; a swarm never spans two
  cache:
    max_size: 20GiB             # `dir` moves the cache to another directory of the nodes
    min_free: 17%               # the kubelet deletes images when less than 16 % is free
  # For example: {"registry.example.org": {ca_file: /etc/darter/config/registry-ca.crt}}
  registries: {}
  # Images that need no registry, and images to keep: see docs/images.md.
  # repositories: {"registry.example.org/team/*": {shared: true, keep: 3}}
  hijack:
    hosts: []                   # registries for nodes with docker; see docker.ca
# Extra files in /etc/darter/config: {registry-ca.crt: "-----BEGIN CERTIFICATE-----..."}
files: {}
# Secrets to mount in /etc/darter/secrets/NAME, for admin.token_file and credentials_file.
extraSecrets: []
# Extra environment for the agents: [{name: HTTPS_PROXY, value: "http://proxy.example.org:3128"}]
env: []

# The path of the CA bundle on the nodes. If set, the DaemonSet's agents trust these CAs instead of
# those in their image. Debian and Ubuntu use /etc/ssl/certs/ca-certificates.crt, and Red Hat uses
# /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem.
nodeCAs: ""

# The path of the resolver configuration on the nodes. The agents resolve registries with it, and
# only Services with the cluster's DNS. "" mounts nothing, and the agents cannot resolve Services.
nodeResolvConf: /etc/resolv.conf

# The path of the nodes' mount table, mounted read-only. The agents read there which revisions of a
# held model pods use, and delete the others. "" mounts nothing, and old revisions then stay.
nodeMountTable: /proc/1/mountinfo

# Configures each node's containerd to pull through the agent, for the registries in
# config.registries and config.repositories, or for all if those name none. An init container writes
# to the node's /etc and /var, and uninstalling reverts that. true selects the runtime that runs the
# pod; system, k3s, rke2, k0s or microk8s selects a specific containerd.
containerd: false
# With `containerd`, covers all other registries too when some are named.
allRegistries: false
# The same for nodes with CRI-O, which needs its registries named. Gives each of them a loopback
# port of the agent, between 61000 and 64999, which follows from its name. If you name a host,
# also name each HOST:PORT in use there, or its pulls fail.
crio: false
# Whether the chart has the hooks that revert the nodes' files. auto has them with Helm and Flux, and
# not with `helm template`, because `kubectl apply` would run them at once. Set true for Argo CD.
cleanup: auto

# Lets the agents run the kubelet's image credential provider: eks, gke or aks. On other platforms,
# give the paths in the kubelet's two flags, as {config: PATH, binDir: PATH}. hold and preheats then
# need no Secret. In an outage, the runtime and root get the private images that the
# nodes' identity could read. Read "Cloud registries" in docs/registries.md first.
credentialProvider: null

# The key of a taint that new nodes start with. Each agent removes it from its node once it is
# ready, so the node's first images come from peers. Grants permission to patch nodes. README.md
# explains how to taint new nodes.
startupTaint: ""                # startup-taint.cluster-autoscaler.kubernetes.io/darter

# The path of containerd's blobs, mounted read-only. The agents serve layers from there and write no
# second copy. With `containerd`, runtimeSocket or unpack, it defaults to the usual path of that kind
# of containerd; for true, /var/lib/containerd/io.containerd.content.v1.content/blobs. none mounts nothing.
runtimeBlobs: ""

# The path of containerd's socket, usually /run/containerd/containerd.sock. The agents list images
# through it, so config.repositories also covers images that were imported or built on a node.
# Access to the socket is equivalent to root on the node.
runtimeSocket: ""
runtimeSocketGroup: 0           # the group of that socket; 412 on GKE

# Extracts images while containerd pulls them, or ahead of that. Adds the DaemonSet darter-extractor,
# which runs as root with containerd's socket, and without a network or a secret. It follows
# `containerd`, runtimeBlobs and runtimeSocket to find containerd. Read docs/unpack.md first.
unpack: false
extractorResources:             # a limit on memory or CPU would slow pulls down
  requests: {cpu: 100m, memory: 64Mi}

# Creates a Service that routes each pod to its own node's agent, for use as
# HF_ENDPOINT=http://darter-models.NAMESPACE/hf. Opens port 65003 on the nodes. That port serves
# only the model hub, the Python index and named S3 stores, with each client's own credentials.
models: false

# Images, models and files that nodes hold, by name (docs/hold.md). Changing this replaces no pod.
# Grants permission to read nodes, and the Secrets that the entries name.
hold: {}
#  llama:
#    source: hf://org/model     # or s3://, gs://, az://, oci://, an image, or a file's URL
#    include: ["*.json", "*.safetensors"]   # patterns as for `hf download`; defaults to all files
#    exclude: ["original/*"]
#    nodes: gpu=a100            # labels, or a number of nodes; defaults to all nodes
#    secret: hf                 # in this namespace: the key token, a pull Secret, or a bucket's variables
#    endpoint: https://minio:9000           # a bucket's store, if it is not the cloud's own
#    namespaces: [serving]      # each gets the folder as the read-only claim darter-llama

docker:
  # A Secret with ca.crt and ca.key: see "Nodes with docker" in deploy/kustomize/README.md.
  ca: ""

# The cluster's secret. Any process that knows it can join as a member.
secret:
  # A Secret with the key `secret`. If empty, the first installation generates one, which is kept.
  existing: ""

# `endpoints` finds members through a Service. `nodes` uses the node list, and grants permission to
# read it.
discovery: endpoints

# Makes agents prefer peers in their node's zone (the label topology.kubernetes.io/zone). Grants
# permission to read nodes.
zones: true

# The number of seeds: stable members for clusters whose nodes come and go. Each keeps a share of
# the blobs that the nodes have pulled. Two are enough.
seeds: 0
seedStorage:                    # per seed; Kubernetes does not allow changing it later
  size: 25Gi                    # the cache leaves cache.min_free of it free
  className: ""                 # defaults to the cluster's default class

# Creates a PodMonitor for the Prometheus operator, and opens the admin port on the address of each
# node and seed. Metrics need no token. Other hosts get the rest only with config.admin.token_file.
podMonitor: false
monitor:                        # settings of the PodMonitor
  labels: {}                    # labels that Prometheus selects: {release: kube-prometheus-stack}
  interval: ""                  # defaults to the interval of Prometheus
  relabelings: []
  metricRelabelings: []
alerts:                         # a PrometheusRule for the Prometheus operator
  enabled: false
  labels: {}                    # like monitor.labels
dashboard:                      # a ConfigMap for Grafana's sidecar
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}               # {grafana_folder: Infrastructure}

# Settings of the agents' pods.
resources:                      # also for seeds
  requests: {cpu: 100m, memory: 64Mi}
  limits: {memory: 2Gi}         # 1.2 GiB are for cache.write_buffer; a CPU limit would slow pulls down
# The chart creates the class darter. Its pods get the next free room on a node, and evict no other
# pod. The agents take another class, such as system-node-critical, only with maxUnavailable below.
priorityClassName: darter
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{operator: Exists}]
affinity:                       # Fargate and virtual nodes are left out in any case
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:        # kubectl label node NODE darter-agent=off
        - matchExpressions: [{key: darter-agent, operator: NotIn, values: ["off"]}]
# The new pod starts beside the old one and takes over, on a tenth of the nodes at a time, or at the
# pace of rollingUpdate.maxSurge. With rollingUpdate.maxUnavailable, the old pod stops first instead.
# See "Upgrading" in README.md.
updateStrategy: {type: RollingUpdate}
minReadySeconds: 75             # how long a new agent must run before the rollout goes on
takeOverSeconds: 10             # the least time that the old pod stays
labels: {}                      # for all objects
podLabels: {}                   # also for seeds
serviceAccountAnnotations: {}   # for a workload identity (docs/buckets.md); also for seeds
podAnnotations: {}              # also for seeds

# The time that a pod has to stop. Clients may finish their downloads for config.drain, which
# defaults to 15 s less.
gracePeriodSeconds: 615

selinux: false                  # set to true for nodes that enforce SELinux
