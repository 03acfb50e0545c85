{{/* How the agents' pods are replaced. "Upgrading" in README.md explains the two orders. */}}

{{/* Not empty if the agent has clients that cannot fall back to their upstream. */}}
{{- define "darter.hasClientsWithoutFallback" }}
{{- if or .Values.models .Values.docker.ca (.Values.config.hijack).hosts .Values.config.endpoints .Values.config.rules }}true{{ end }}
{{- end }}

{{/* The user's Services that select the agents and name a targetPort, separated by spaces. They need
declared ports, and two pods on a node cannot declare the same ones. */}}
{{- define "darter.services.named" }}
{{- $labels := set (include "darter.pod.labels" . | fromYaml) "app.kubernetes.io/component" "agent" }}
{{- $names := list }}
{{- range $service := (lookup "v1" "Service" .Release.Namespace "").items }}
{{- $selects := and .spec.selector (deepEqual $labels (merge dict (.spec.selector | default dict) $labels)) }}
{{- $ours := and (eq .metadata.name "darter-models") (eq $.Release.Name (dig "annotations" "meta.helm.sh/release-name" "" .metadata)) }}
{{- range .spec.ports }}
{{- if and $selects (not $ours) (kindIs "string" .targetPort) }}{{ $names = append $names $service.metadata.name }}{{ end }}
{{- end }}
{{- end }}
{{- $names | uniq | join " " }}
{{- end }}

{{/* Takes an updateStrategy. Not empty if its maxSurge is above zero. */}}
{{- define "darter.hasSurge" }}
{{- if regexMatch "[1-9]" (toString ((. | default dict).rollingUpdate).maxSurge) }}true{{ end }}
{{- end }}

{{/* Not empty if the new pod starts beside the old one. Otherwise the old pod stops first. */}}
{{- define "darter.surges" }}
{{- $given := .Values.updateStrategy | default dict }}
{{- if or $given.rollingUpdate (eq ($given.type | default "") "OnDelete") }}
{{- include "darter.hasSurge" $given }}
{{- else if include "darter.hasClientsWithoutFallback" . }}
{{- if not (include "darter.services.named" .) }}true{{ end }}
{{- end }}
{{- end }}

{{/* The value updateStrategy, completed. An unreachable node counts towards maxUnavailable and not
towards maxSurge, so the first is larger. */}}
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
