{{- if .Values.startupTaint }}
# RBAC cannot limit this right to one node or one field. The policy below does.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: darter-startup-taint
  labels:
    {{- include "darter.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: darter-startup-taint
  labels:
    {{- include "darter.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: darter-startup-taint
subjects:
  - {kind: ServiceAccount, name: darter, namespace: {{ .Release.Namespace }}}
{{- /* From this version on, the policy exists and a pod's token names its node. */}}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: darter-startup-taint
  labels:
    {{- include "darter.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: ["*"], operations: [UPDATE], resources: [nodes]}
  matchConditions:
    - name: is-an-agent
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:darter"
  variables:
    - {name: before, expression: dyn(oldObject)}
    - {name: after, expression: dyn(object)}
  validations:
    - message: an agent may change only its own node
      expression: >-
        request.userInfo.?extra[?"authentication.kubernetes.io/node-name"].orValue([]) == [request.name]
    - message: an agent may remove its startup taint, and change no other taint
      expression: >-
        variables.after.spec.?taints.orValue([]) ==
        variables.before.spec.?taints.orValue([]).filter(taint, taint.key != {{ .Values.startupTaint | quote }})
    - message: an agent may change nothing but taints
      # The API server itself updates managedFields, and discards changes to the status.
      expression: >-
        ["metadata", "spec"].all(part, [variables.before[part], variables.after[part]].all(fields,
        fields.all(field, field in ["taints", "managedFields"] ||
        field in variables.before[part] && field in variables.after[part] &&
        variables.before[part][field] == variables.after[part][field])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: darter-startup-taint
  labels:
    {{- include "darter.labels" . | nindent 4 }}
spec:
  policyName: darter-startup-taint
  validationActions: [Deny]
{{- end }}
{{- end }}
