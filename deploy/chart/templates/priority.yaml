{{- if or .Values.seeds .Values.unpack (eq (include "darter.priorityClass" .) "darter") }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: darter
  labels:
    {{- include "darter.labels" . | nindent 4 }}
description: darter's pods get the next free room on a node, and evict no other pod.
value: 1000000000 # the highest outside Kubernetes' own classes
preemptionPolicy: Never
{{- end }}
