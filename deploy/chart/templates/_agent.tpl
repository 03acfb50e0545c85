{{/* Not empty if Helm talks to a cluster. `helm template` and Argo CD do not. */}}
{{- define "darter.seesCluster" }}
{{- if lookup "v1" "Namespace" "" "kube-system" }}true{{ end }}
{{- end }}

{{/* The configuration: what the chart's pods need, and over it what the values say. */}}
{{- define "darter.config" -}}
{{- $found := dict "service" "darter" "namespace" .Release.Namespace }}
{{- if eq .Values.discovery "nodes" }}{{ $found = dict "nodes" true }}{{ end }}
{{- $own := dict "secret_file" "/etc/darter/secret/secret" "discovery" (list (dict "kubernetes" $found)) "cache" (dict "dir" "/var/lib/darter") "drain" (include "darter.drain" .) }}
{{- $config := mergeOverwrite $own (deepCopy .Values.config) }}
{{- with include "darter.hold.config" . | fromYaml }}
{{- $_ := mergeOverwrite $config (dict "hold" .) }}
{{- end }}
{{- if .Values.crio }}
{{- $_ := mergeOverwrite $config (dict "registry_mirror" (include "darter.crio.listeners" . | fromYaml)) }}
{{- end }}
{{- if and .Values.models ($config.endpoints).s3 }}
{{- $service := print "darter-models." .Release.Namespace }}
{{- $names := list "darter-models" $service (print $service ".svc") (print $service ".svc.cluster.local") }}
{{- $_ := mergeOverwrite $config (dict "node" (dict "host_names" (concat (($config.node).host_names | default list) $names))) }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/* The registries that the values name, separated by spaces. */}}
{{- define "darter.registries" }}
{{- $names := keys (.Values.config.registries | default dict) }}
{{- range $repository, $_ := .Values.config.repositories }}
{{- $names = append $names (splitList "/" $repository | first) }}
{{- end }}
{{- $names | uniq | sortAlpha | join " " }}
{{- end }}

{{/* CRI-O does not name the registry in its requests, so each one without a port gets one. It is
a hash of the name, because CRI-O keeps using its old list until it restarts. Linux's ephemeral ports
end at 60999. */}}
{{- define "darter.crio.listeners" }}
{{- $mirror := .Values.config.registry_mirror | default dict }}
{{- $listeners := $mirror.listeners | default list }}
{{- $others := list }}
{{- range list "proxy" "peer" "gossip" "admin" "endpoints" }}
{{- $others = append $others (get $.Values.config . | default dict) }}
{{- end }}
{{- range $name := include "darter.registries" . | splitList " " | compact }}
{{- $registry := get ($.Values.config.registries | default dict) $name | default dict }}
{{- $remote := print (ternary "http://" "https://" (eq (toString $registry.insecure_http) "true")) $name }}
{{- $remotes := list $mirror.remote }}
{{- range $listeners }}{{ $remotes = append $remotes .remote }}{{ end }}
{{- if not (has $remote $remotes) }}
{{- $port := add 61000 (mod (sha256sum $name | trunc 7 | print "0x" | int64) 4000) }}
{{- range concat $listeners $others }}
{{- if hasSuffix (print ":" $port) (toString .listen) }}
{{- fail (printf "crio: port %d of %s is taken. Give that registry another in config.registry_mirror.listeners, as {listen: \"127.0.0.1:PORT\", remote: %q}" $port $name $remote) }}
{{- end }}
{{- end }}
{{- $listeners = append $listeners (dict "listen" (print "127.0.0.1:" $port) "remote" $remote) }}
{{- end }}
{{- end }}
{{- toYaml (dict "listeners" $listeners) }}
{{- end }}

{{/* The usual root directory of the kind of containerd that the values name. */}}
{{- define "darter.containerd.root" }}
{{- $roots := dict "k3s" "/var/lib/rancher/k3s/agent/containerd" "rke2" "/var/lib/rancher/rke2/agent/containerd" "k0s" "/var/lib/k0s/containerd" "microk8s" "/var/snap/microk8s/common/var/lib/containerd" }}
{{- get $roots (toString .Values.containerd) | default "/var/lib/containerd" }}
{{- end }}

{{/* The path of containerd's blobs, or nothing if the agents do not read them. */}}
{{- define "darter.runtimeBlobs" }}
{{- if .Values.runtimeBlobs }}
{{- if ne .Values.runtimeBlobs "none" }}{{ .Values.runtimeBlobs }}{{ end }}
{{- else if or .Values.runtimeSocket (and (or .Values.containerd .Values.unpack) (not (dig "cache" "runtime_blobs" "" .Values.config))) }}
{{- include "darter.containerd.root" . }}/io.containerd.content.v1.content/blobs
{{- end }}
{{- end }}

{{/* The ports, which follow the configuration. */}}
{{- define "darter.port.peer" }}{{ dig "peer" "listen" ":15001" .Values.config | regexFind "[0-9]+$" }}{{ end }}
{{- define "darter.port.gossip" }}{{ dig "gossip" "listen" ":8002" .Values.config | regexFind "[0-9]+$" }}{{ end }}
{{- define "darter.port.admin" }}{{ dig "admin" "listen" ":15003" .Values.config | regexFind "[0-9]+$" }}{{ end }}

{{/* The address at which the kubelet reaches the admin port of an agent on the node's network. */}}
{{- define "darter.admin.host" -}}
{{- $host := dig "admin" "listen" "127.0.0.1:15003" .Values.config | regexFind "^.*:" | trimSuffix ":" | trimAll "[]" }}
{{- get (dict "0.0.0.0" "127.0.0.1" "::" "::1") $host | default $host }}
{{- end }}

{{- define "darter.image" -}}
{{ required "image.repository is not given: where your image of darter is (deploy/image builds one)" .Values.image.repository }}
{{- if .Values.image.digest }}@{{ .Values.image.digest }}{{ else }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}
{{- end }}

{{/* By these agents and seeds are found. */}}
{{- define "darter.selector" -}}
app.kubernetes.io/name: darter
{{- end }}

{{/* What all objects have. */}}
{{- define "darter.labels" -}}
{{- toYaml (merge (include "darter.selector" . | fromYaml) .Values.labels) }}
{{- end }}

{{/* What pods of agents and seeds have besides. */}}
{{- define "darter.pod.labels" -}}
{{- toYaml (merge (include "darter.selector" . | fromYaml) .Values.podLabels .Values.labels) }}
{{- end }}

{{/* Seeds share the agents' account, unless that one may patch nodes. */}}
{{- define "darter.seed.account" }}darter{{ if .Values.startupTaint }}-seed{{ end }}{{ end }}

{{- define "darter.pod" -}}
automountServiceAccountToken: true
enableServiceLinks: false
{{- include "darter.pullSecrets" . }}
terminationGracePeriodSeconds: {{ .Values.gracePeriodSeconds }}
{{- end }}

{{- define "darter.pullSecrets" }}
{{- with .Values.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "darter.container" -}}
image: {{ include "darter.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
args: [agent, --config, /etc/darter/config/agent.yaml]
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* What an agent that hangs costs its node: a quarter of a minute, and 2 s to end it. */}}
{{- define "darter.liveness" -}}
periodSeconds: 5
timeoutSeconds: 5
failureThreshold: 3
terminationGracePeriodSeconds: 2
{{- end }}

{{- define "darter.mounts" -}}
- {name: config, mountPath: /etc/darter/config, readOnly: true}
- {name: secret, mountPath: /etc/darter/secret, readOnly: true}
{{- range $at, $name := .Values.extraSecrets }}
- {name: extra-{{ $at }}, mountPath: {{ print "/etc/darter/secrets/" $name | quote }}, readOnly: true}
{{- end }}
{{- end }}

{{- define "darter.volumes" -}}
- name: config
  configMap: {name: darter}
- name: secret
  secret: {secretName: {{ .Values.secret.existing | default "darter" | quote }}, defaultMode: 288} # 0440
{{- range $at, $name := .Values.extraSecrets }}
- name: extra-{{ $at }}
  secret: {secretName: {{ $name | quote }}, defaultMode: 288}
{{- end }}
{{- end }}

{{/* Both the configuration and the pods have this, so an agent can tell whether they belong together. */}}
{{- define "darter.environment.checksum" }}
{{- list (.Values.env | default list) (.Values.files | default dict) | toJson | sha256sum }}
{{- end }}

{{/* A changed configuration replaces the pods. The running agents follow `hold` by themselves. */}}
{{- define "darter.annotations" -}}
{{- $config := include "darter.config" . | fromYaml }}
{{- $_ := unset $config "hold" -}}
checksum/config: {{ list $config .Values.files | toJson | sha256sum }}
{{- with .Values.podAnnotations }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The resources of an init container. */}}
{{- define "darter.init.resources" -}}
resources:
  requests: {cpu: 10m, memory: 16Mi}
  limits: {memory: 64Mi}
{{- end }}

{{/* A container that changes the node's files. */}}
{{- define "darter.containerd" -}}
image: {{ include "darter.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  runAsNonRoot: false
  runAsUser: 0
  runAsGroup: 0
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE, FOWNER]}
{{- end }}

{{/* The node's files, and in /run the runtime's socket. Through that, the container reads the runtime's
version and images, and orders the pulls of the connection test. */}}
{{- define "darter.containerd.mounts" -}}
- {name: etc, mountPath: /host/etc}
- {name: run, mountPath: /host/run, readOnly: true}
- {name: var, mountPath: /host/var}
{{- end }}

{{/* All are there on every node, so that nothing is made. */}}
{{- define "darter.containerd.volumes" -}}
- name: run
  hostPath: {path: /run, type: Directory}
- name: etc
  hostPath: {path: /etc, type: Directory}
- name: var
  hostPath: {path: /var, type: Directory}
{{- end }}
