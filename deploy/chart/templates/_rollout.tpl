{{/* Where the agents' pods run, and how they are replaced. See "Upgrading" in README.md. */}}

{{/* The value affinity, without the nodes that run no DaemonSet's pod. One of them would stop every
rollout. */}}
{{- define "darter.affinity" }}
{{- $fargate := dict "key" "eks.amazonaws.com/compute-type" "operator" "NotIn" "values" (list "fargate") }}
{{- $virtual := dict "key" "type" "operator" "NotIn" "values" (list "virtual-kubelet") }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- $ofNodes := $affinity.nodeAffinity | default dict }}
{{- $terms := (get $ofNodes $required | default dict).nodeSelectorTerms | default (list dict) }}
{{- range $terms }}
{{- $_ := set . "matchExpressions" (concat (.matchExpressions | default list) (list $fargate $virtual)) }}
{{- end }}
{{- toYaml (set $affinity "nodeAffinity" (set $ofNodes $required (dict "nodeSelectorTerms" $terms))) }}
{{- end }}

{{/* Not empty if the new pod starts beside the old one, as it does unless updateStrategy says otherwise. */}}
{{- define "darter.surges" }}
{{- $given := .Values.updateStrategy | default dict }}
{{- $isChosen := or $given.rollingUpdate (eq (toString $given.type) "OnDelete") }}
{{- if or (not $isChosen) (regexMatch "[1-9]" (toString ($given.rollingUpdate).maxSurge)) }}true{{ end }}
{{- end }}

{{/* The value updateStrategy, completed. Kubernetes allows only one of the two paces. */}}
{{- define "darter.strategy" }}
{{- $given := .Values.updateStrategy | default dict }}
{{- $pace := dict "maxSurge" 0 "maxUnavailable" "20%" }}
{{- if include "darter.surges" . }}{{ $pace = dict "maxSurge" "10%" "maxUnavailable" 0 }}{{ end }}
{{- toYaml (dict "type" ($given.type | default "RollingUpdate") "rollingUpdate" (mergeOverwrite $pace ($given.rollingUpdate | default dict))) }}
{{- end }}

{{/* The PriorityClass of the DaemonSet's pods. A pod that starts beside the old one needs room of its
own, and the chart cannot see whether another class would evict a user's pod for that. */}}
{{- define "darter.priorityClass" }}
{{- if include "darter.surges" . }}darter{{ else }}{{ .Values.priorityClassName | default "" }}{{ end }}
{{- end }}

{{/* The default of config.drain. */}}
{{- define "darter.drain" }}
{{- sub (.Values.gracePeriodSeconds | default 30) 15 | min 3600 }}s
{{- end }}
