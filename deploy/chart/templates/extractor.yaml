{{- if (.Values.config.unpack).socket }}
{{- fail "config.unpack.socket is for hosts: in the chart, set unpack" }}
{{- end }}
{{- if .Values.unpack }}
{{- /* Not `darter`: the Service lists what has that name as members. */}}
{{- $selector := dict "app.kubernetes.io/name" "darter-extractor" "app.kubernetes.io/component" "extractor" }}
{{- $labels := merge (deepCopy $selector) (.Values.labels | default dict) }}
{{- $sockets := dict "k3s" "/run/k3s/containerd" "rke2" "/run/k3s/containerd" "k0s" "/run/k0s" "microk8s" "/var/snap/microk8s/common/run" }}
{{- $socket := .Values.runtimeSocket | default (print (get $sockets (toString .Values.containerd) | default "/run/containerd") "/containerd.sock") }}
{{- $root := include "darter.containerd.root" . }}
{{- with include "darter.runtimeBlobs" . }}{{ $root = dir (dir (clean .)) }}{{ end }}
{{- $snapshots := print $root "/io.containerd.snapshotter.v1.overlayfs" }}
{{- /* On a full node, the extractor must not take the room that an old agent leaves for the new one. */}}
{{- $agents := set (include "darter.selector" . | fromYaml) "app.kubernetes.io/component" "agent" }}
{{- $beside := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $agents) }}
{{- $affinity := include "darter.affinity" . | fromYaml }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $ofPods := $affinity.podAffinity | default dict }}
{{- $_ := set $affinity "podAffinity" (set $ofPods $required (append (get $ofPods $required | default list) $beside)) }}
# No role is bound to it. The namespace's default account may have roles, or a cloud identity.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: darter-extractor
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
automountServiceAccountToken: false
---
# A pod of its own, so that it gets none of the agent's secrets, and its crash leaves the agent ready.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: darter-extractor
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  updateStrategy:
    {{- if eq (toString (.Values.updateStrategy).type) "OnDelete" }}
    type: OnDelete
    {{- else }}
    # containerd unpacks by itself meanwhile, and full or unreachable nodes must not stall the rollout.
    rollingUpdate: {maxUnavailable: 100%}
    {{- end }}
  template:
    metadata:
      labels:
        {{- toYaml $labels | nindent 8 }}
    spec:
      serviceAccountName: darter-extractor
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with include "darter.pullSecrets" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
      # The program first moves into an empty network. So the pod needs no address, and waits for no CNI.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: darter
      terminationGracePeriodSeconds: 10
      nodeSelector:
        {{- toYaml .Values.nodeSelector | nindent 8 }}
      affinity:
        {{- toYaml $affinity | nindent 8 }}
      tolerations:
        {{- with .Values.startupTaint }}
        - {key: {{ . | quote }}, operator: Exists}
        {{- end }}
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        {{- if .Values.selinux }}
        seLinuxOptions: {type: spc_t}
        {{- end }}
      containers:
        - name: extractor
          image: {{ include "darter.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [extractor, {{ print "--containerd=" $socket | quote }}, --group=65532]
          resources:
            {{- /* --reuse-values brings no default. */}}
            {{- .Values.extractorResources | default (dict "requests" (dict "cpu" "100m" "memory" "64Mi")) | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # SYS_ADMIN is for the empty network and for overlayfs's attributes, and the rest for the files' metadata.
            capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, MKNOD, SETFCAP, SYS_ADMIN]}
          volumeMounts:
            - {name: extractor, mountPath: /run/darter-extractor}
            # The folder, since containerd makes its socket anew at each start. Mounts of containers below it must be able to go.
            - {name: runtime-socket, mountPath: {{ dir $socket | quote }}, readOnly: true, mountPropagation: HostToContainer}
            # At the node's path, because containerd names its snapshots by that.
            - {name: runtime-snapshots, mountPath: {{ $snapshots | quote }}}
      volumes:
        - name: extractor
          hostPath: {path: /run/darter-extractor, type: DirectoryOrCreate}
        - name: runtime-socket
          hostPath: {path: {{ dir $socket | quote }}, type: DirectoryOrCreate}
        - name: runtime-snapshots
          hostPath: {path: {{ $snapshots | quote }}, type: DirectoryOrCreate}
{{- end }}
