{{/* The entries of `hold`, as the agents' configuration has them. */}}
{{- define "darter.hold.config" }}
{{- $entries := dict }}
{{- range $name, $given := .Values.hold }}
{{- if $given }}
{{- $entry := omit $given "secret" "secretKey" "include" "exclude" }}
{{- with $given.include }}{{ $_ := set $entry "include" . }}{{ end }}
{{- with $given.exclude }}{{ $_ := set $entry "exclude" . }}{{ end }}
{{- if $given.namespaces }}{{ $_ := set $entry "folder" true }}{{ end }}
{{- if $given.secret }}{{ $_ := set $entry "login_file" (print "/etc/darter/logins/" $name "/" $given.secret "/" (include "darter.hold.key" $given)) }}{{ end }}
{{- $_ := set $entries $name $entry }}
{{- end }}
{{- end }}
{{- toYaml $entries }}
{{- end }}

{{/* The key of an entry's Secret. A bucket's has a key for each variable. */}}
{{- define "darter.hold.key" }}
{{- if .secretKey }}{{ .secretKey }}
{{- else if regexMatch "^(s3|gs|az)://" .source }}*
{{- else if regexMatch "^(hf|https?)://" .source }}token
{{- else }}.dockerconfigjson
{{- end }}
{{- end }}

{{/* Not empty if the agents need their node's labels. */}}
{{- define "darter.readsNode" }}
{{- if or .Values.zones .Values.hold .Values.config.hold }}true{{ end }}
{{- end }}

{{/* The names of the entries' Secrets, as a JSON list. */}}
{{- define "darter.hold.secrets" }}
{{- $names := list }}
{{- range .Values.hold }}{{ with (. | default dict).secret }}{{ $names = append $names . }}{{ end }}{{ end }}
{{- $names | uniq | sortAlpha | toJson }}
{{- end }}

{{/* Not empty if there are claims in the default directory, and a node runs Talos. Its kubelet is a
container that has only a few of the node's directories. */}}
{{- define "darter.hold.isHiddenOnTalos" }}
{{- $hasClaims := false }}
{{- range .Values.hold }}{{ if (. | default dict).namespaces }}{{ $hasClaims = true }}{{ end }}{{ end }}
{{- if and $hasClaims (eq (include "darter.config" . | fromYaml).cache.dir "/var/lib/darter") }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- if hasPrefix "Talos" (dig "status" "nodeInfo" "osImage" "" .) }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}
