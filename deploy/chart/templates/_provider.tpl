{{/* The kubelet's image credential provider. "The node's identity" in README.md explains the design. */}}

{{/* The kubelet's two paths as YAML, or nothing if the value is off. docs/platforms.md has their sources. */}}
{{- define "darter.provider.paths" }}
{{- $platforms := dict
  "eks" (dict "config" "/etc/eks/image-credential-provider/config.json" "binDir" "/etc/eks/image-credential-provider")
  "gke" (dict "config" "/etc/srv/kubernetes/cri_auth_config.yaml" "binDir" "/home/kubernetes/bin")
  "aks" (dict "config" "/var/lib/kubelet/credential-provider-config.yaml" "binDir" "/var/lib/kubelet/credential-provider")
}}
{{- with .Values.credentialProvider }}
{{- if kindIs "string" . }}{{ get $platforms . | toYaml }}{{ else }}{{ toYaml . }}{{ end }}
{{- end }}
{{- end }}

{{/* A hostPath of the files themselves would stop the pod on a node without them, or create them
there. So this container sees the whole node. It needs no capability, because root owns the files. */}}
{{- define "darter.provider.container" }}
{{- $paths := include "darter.provider.paths" . | fromYaml -}}
# It never fails. What it could not copy is in its termination message.
- name: credential-provider
  image: {{ include "darter.image" . | quote }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  securityContext:
    runAsNonRoot: false
    runAsUser: 0
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
  {{- include "darter.init.resources" . | nindent 2 }}
  args:
    - pod
    - credential-provider
    - --root=/host
    - --into=/node
    - {{ print "--config=" $paths.config | quote }}
    - {{ print "--bin-dir=" $paths.binDir | quote }}
  volumeMounts:
    - {name: node-root, mountPath: /host, readOnly: true}
    - {name: credential-provider, mountPath: /node}
{{- end }}

{{/* Variables and not `config`, which the seeds share. */}}
{{- define "darter.provider.env" }}
{{- $paths := include "darter.provider.paths" . | fromYaml -}}
- {name: DARTER_CREDENTIAL_PROVIDER_CONFIG, value: {{ print "/node" $paths.config | quote }}}
- {name: DARTER_CREDENTIAL_PROVIDER_BIN_DIR, value: {{ print "/node" $paths.binDir | quote }}}
{{- end }}

{{/* A provider may be linked dynamically, as that of AKS is, and the image has no libraries. */}}
{{- define "darter.provider.mounts" -}}
- {name: credential-provider, mountPath: /node, readOnly: true}
- {name: node-lib, mountPath: /lib, readOnly: true}
- {name: node-lib, mountPath: /usr/lib, readOnly: true}
- {name: node-lib64, mountPath: /lib64, readOnly: true}
- {name: node-lib64, mountPath: /usr/lib64, readOnly: true}
{{- end }}

{{/* Debian and Ubuntu on arm64 have no /usr/lib64. */}}
{{- define "darter.provider.volumes" -}}
- name: credential-provider
  emptyDir: {}
- name: node-root
  hostPath: {path: /, type: Directory}
- name: node-lib
  hostPath: {path: /usr/lib, type: Directory}
- name: node-lib64
  hostPath: {path: /usr/lib64, type: DirectoryOrCreate}
{{- end }}
