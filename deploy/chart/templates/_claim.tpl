{{/* The admission policies that keep a claim read-only, and the metadata of all objects of a claim.

A volume cannot do that by itself. Kubernetes does not enforce its access mode, and runc 1.2 and later
drop its mount option `ro`: https://github.com/opencontainers/runc/issues/4824

Each template takes a dict with Values, Capabilities, the name of the entry, and the namespace. */}}

{{/* A claim outlives its entry and the release. A deletion could not be undone: the claim would stay
Terminating while pods use it, and then vanish even if the entry were back. Each claim has policies of
its own, so that they stay with it. */}}
{{- define "darter.claim.metadata" -}}
labels:
  {{- toYaml (merge (dict "darter-hold" .entry) (include "darter.labels" . | fromYaml)) | nindent 2 }}
annotations:
  helm.sh/resource-policy: keep
  argocd.argoproj.io/sync-options: Prune=false,Delete=false
  argocd.argoproj.io/compare-options: IgnoreExtraneous
{{- end }}

{{/* Refuses a pod in which any container could write to the claim. */}}
{{- define "darter.claim.refuseWriters" }}
{{- $name := printf "darter.%s.%s" .entry .namespace }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  {{- include "darter.claim.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/ephemeralcontainers]}
  variables:
    # The pod's volumes that lead to the claim, and leave the choice to each mount. An ephemeral volume
    # uses the claim POD-VOLUME, even an existing one if that names the pod as its owner.
    - name: writable
      expression: >-
        object.spec.?volumes.orValue([]).filter(volume,
        has(volume.persistentVolumeClaim) && volume.persistentVolumeClaim.claimName == "darter-{{ .entry }}" &&
        !volume.persistentVolumeClaim.?readOnly.orValue(false) ||
        has(volume.ephemeral) && object.metadata.name + "-" + volume.name == "darter-{{ .entry }}"
        ).map(volume, volume.name)
  validations:
    {{- range list "initContainers" "containers" "ephemeralContainers" }}
    - message: >-
        the claim darter-{{ $.entry }} is read-only: set readOnly: true beside its claimName, or in each of
        its volumeMounts in {{ . }}
      expression: >-
        object.spec.?{{ . }}.orValue([]).all(container, container.?volumeMounts.orValue([]).all(mount,
        mount.?readOnly.orValue(false) || !(mount.name in variables.writable)))
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  {{- include "darter.claim.metadata" . | nindent 2 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}

{{/* The newest API in which the cluster has MutatingAdmissionPolicies, or nothing. The version of
Kubernetes does not tell: the beta is optional, and `helm template` assumes a version of its own. */}}
{{- define "darter.claim.mutationApi" }}
{{- $found := "" }}
{{- range list "admissionregistration.k8s.io/v1beta1" "admissionregistration.k8s.io/v1" }}
{{- if $.Capabilities.APIVersions.Has (print . "/MutatingAdmissionPolicy") }}{{ $found = . }}{{ end }}
{{- end }}
{{- $found }}
{{- end }}

{{/* Sets readOnly beside the claim's name in each new pod, for controllers such as KubeAI that set it
nowhere. The kubelet then makes every mount of that volume read-only. */}}
{{- define "darter.claim.setReadOnly" }}
{{- $name := printf "darter.%s.%s" .entry .namespace }}
---
apiVersion: {{ include "darter.claim.mutationApi" . }}
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name }}
  {{- include "darter.claim.metadata" . | nindent 2 }}
spec:
  # The validating policy refuses a pod that this one has missed.
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?volumes.orValue([]).transformList(index, volume,
          volume.?persistentVolumeClaim.?claimName.orValue("") == "darter-{{ .entry }}",
          JSONPatch{op: "add", path: "/spec/volumes/" + string(index) + "/persistentVolumeClaim/readOnly", value: true})
---
apiVersion: {{ include "darter.claim.mutationApi" . }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  {{- include "darter.claim.metadata" . | nindent 2 }}
spec:
  policyName: {{ $name }}
{{- end }}
