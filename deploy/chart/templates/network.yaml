{{- $peer := include "darter.port.peer" . }}
{{- $gossip := include "darter.port.gossip" . }}
# Makes the cluster keep a list of all agents and seeds, which they find each other by.
apiVersion: v1
kind: Service
metadata:
  name: darter
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "darter.selector" . | nindent 4 }}
  ports:
    - {name: gossip, protocol: UDP, port: {{ $gossip }}, targetPort: {{ $gossip }}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: darter
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "darter.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: UDP, port: {{ $peer }}}
        - {protocol: TCP, port: {{ $peer }}}
        - {protocol: UDP, port: {{ $gossip }}}
        - {protocol: TCP, port: {{ $gossip }}}
        {{- if .Values.podMonitor }}
        - {protocol: TCP, port: {{ include "darter.port.admin" . }}}
        {{- end }}
