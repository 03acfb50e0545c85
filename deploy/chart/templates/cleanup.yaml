{{- define "darter.cleanup" -}}
name: darter-cleanup
namespace: {{ .Release.Namespace }}
labels:
  {{- /* Not `darter`: the Service lists what has that name as members. */}}
  {{- toYaml (merge (dict "app.kubernetes.io/name" "darter-cleanup") .Values.labels) | nindent 2 }}
annotations:
  helm.sh/hook: {{ ternary "post-delete" "post-upgrade" (not (not (or .Values.containerd .Values.crio))) }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- /* Without requests, a pod fits on a node whose CPU and memory are all reserved. */}}
{{- define "darter.cleanup.resources" -}}
resources:
  requests: {cpu: "0", memory: "0"}
  limits: {memory: 64Mi}
{{- end }}
{{- /* These hooks take the agent out of the nodes' files: after an uninstall, or after an upgrade that
turns `containerd` and `crio` off. `kubectl apply` would run them at once, so by default they are
rendered only for a Helm that talks to the cluster. */}}
{{- $isWanted := and (eq (toString .Values.cleanup) "true") (or .Values.containerd .Values.crio) }}
{{- if and (eq (toString .Values.cleanup) "auto") (include "darter.seesCluster" .) }}
{{- $isWanted = or .Values.containerd .Values.crio }}
{{- range dig "spec" "template" "spec" "initContainers" list (lookup "apps/v1" "DaemonSet" .Release.Namespace "darter") }}
{{- if eq .name "containerd" }}{{ $isWanted = true }}{{ end }}
{{- end }}
{{- end }}
{{- if $isWanted }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "darter.cleanup" . | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "darter.cleanup" . | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [darter-cleanup], verbs: [get, delete]}
  # To report the nodes that were not reached.
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "darter.cleanup" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: darter-cleanup}
subjects:
  - {kind: ServiceAccount, name: darter-cleanup, namespace: {{ .Release.Namespace }}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "darter.cleanup" . | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: darter-cleanup, app.kubernetes.io/component: node}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: darter-cleanup, app.kubernetes.io/component: node}
    spec:
      serviceAccountName: darter-cleanup
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with include "darter.pullSecrets" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
      nodeSelector:
        {{- toYaml .Values.nodeSelector | nindent 8 }}
      affinity:
        {{- include "darter.affinity" . | nindent 8 }}
      tolerations: [{operator: Exists}]
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
        {{- if .Values.selinux }}
        seLinuxOptions: {type: spc_t}
        {{- end }}
      initContainers:
        - name: containerd
          {{- include "darter.containerd" . | nindent 10 }}
          {{- include "darter.cleanup.resources" . | nindent 10 }}
          args: [pod, containerd, --undo, --root=/host]
          volumeMounts:
            {{- include "darter.containerd.mounts" . | nindent 12 }}
      containers:
        - name: done
          image: {{ include "darter.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [pod, pause]
          {{- include "darter.cleanup.resources" . | nindent 10 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        {{- include "darter.containerd.volumes" . | nindent 8 }}
---
# Helm waits for a pod to end, and not for a DaemonSet.
apiVersion: v1
kind: Pod
metadata:
  {{- include "darter.cleanup" . | nindent 2 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  serviceAccountName: darter-cleanup
  automountServiceAccountToken: true
  enableServiceLinks: false
  {{- with include "darter.pullSecrets" . | trim }}
  {{- . | nindent 2 }}
  {{- end }}
  nodeSelector: {kubernetes.io/os: linux}
  # A pod that tolerates every taint may be sent to a node that is unreachable or out of disk space.
  tolerations:
    - {key: CriticalAddonsOnly, operator: Exists}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
    {{- range .Values.tolerations }}
    {{- if .key }}
    - {{ toJson . }}
    {{- end }}
    {{- end }}
  restartPolicy: Never
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: finish
      image: {{ include "darter.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [pod, finish, darter-cleanup]
      {{- include "darter.cleanup.resources" . | nindent 6 }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
{{- end }}
