{{- $accounts := list "darter" }}
{{- if .Values.seeds }}{{ $accounts = append $accounts (include "darter.seed.account" .) | uniq }}{{ end }}
{{- range $accounts }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" $ | nindent 4 }}
  {{- with $.Values.serviceAccountAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- $nodes := eq .Values.discovery "nodes" }}
{{- $name := ternary "darter-nodes" "darter" $nodes }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "ClusterRole" "Role" $nodes }}
metadata:
  name: {{ $name }}
  {{- if not $nodes }}
  namespace: {{ .Release.Namespace }}
  {{- end }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
rules:
  {{- if $nodes }}
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  {{- else }}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "ClusterRoleBinding" "RoleBinding" $nodes }}
metadata:
  name: {{ $name }}
  {{- if not $nodes }}
  namespace: {{ .Release.Namespace }}
  {{- end }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ ternary "ClusterRole" "Role" $nodes }}
  name: {{ $name }}
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: darter-agent
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
rules:
  # To report agent pods that fail, and to make room for a new one.
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  # To tell whether the mounted entries of `hold` are the newest.
  - {apiGroups: [""], resources: [configmaps], resourceNames: [darter], verbs: [get]}
  {{- $secrets := include "darter.hold.secrets" . }}
  {{- if fromJsonArray $secrets }}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ $secrets }}, verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: darter-agent
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: darter-agent
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}
{{- if include "darter.readsNode" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: darter-zones
  labels:
    {{- include "darter.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: darter-zones
  labels:
    {{- include "darter.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: darter-zones
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}
{{- end }}
