apiVersion: v1
kind: ConfigMap
metadata:
  name: darter
  namespace: {{ $.Release.Namespace }}
  {{- with .Values.labels }}
  labels:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{- /* A running agent follows `hold` only while the first line and the other sections stay the same. */}}
  agent.yaml: |
    # checksum of env and files: {{ include "darter.environment.checksum" . }}
    {{- include "darter.config" . | nindent 4 }}
  {{- range $name, $text := .Values.files }}
  {{- if eq $name "agent.yaml" }}{{ fail "files: agent.yaml is made of `config`" }}{{ end }}
  {{ $name | quote }}: {{ $text | quote }}
  {{- end }}
