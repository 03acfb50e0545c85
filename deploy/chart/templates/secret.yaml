{{- if not .Values.secret.existing }}
{{- /* Without a cluster nobody can see whether there is one already, and each rendering would make another. */}}
{{- if not (include "darter.seesCluster" .) }}
{{- fail "secret.existing is not given, and the chart is rendered without a cluster (helm template, Argo CD): each rendering would split the swarm by a new secret. Make one: head -c 32 /dev/urandom | base64 | kubectl -n NAMESPACE create secret generic darter-secret --from-file=secret=/dev/stdin" }}
{{- end }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace "darter" }}
{{- /* A hook is no part of a revision, so a rollback cannot bring a retired secret back. A Secret that
belongs to the release stays in it until its first rotation, because Helm cannot roll back to a
revision with an object that it has let go. Any other existing Secret is taken as it is. */}}
{{- if or (not $kept) (eq .Release.Name (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $kept)) }}
apiVersion: v1
kind: Secret
metadata:
  name: darter
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- if not $kept }}
    helm.sh/hook: pre-install,pre-upgrade
    {{- end }}
type: Opaque
data:
  secret: {{ if $kept }}{{ index $kept.data "secret" }}{{ else }}{{ randBytes 32 | b64enc }}{{ end }}
{{- end }}
{{- end }}
