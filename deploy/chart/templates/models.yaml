{{- if .Values.models }}
# Leads each pod to the agent of its own node, which asks the hub with the pod's token: it never crosses the network in clear.
apiVersion: v1
kind: Service
metadata:
  name: darter-models
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
spec:
  internalTrafficPolicy: Local
  # A node's old and new pod have one address, for which kube-proxy keeps the readiness of either.
  publishNotReadyAddresses: true
  selector:
    {{- include "darter.selector" . | nindent 4 }}
    app.kubernetes.io/component: agent
  ports:
    # With the appProtocol, a service mesh passes the bytes on, and adds no headers or retries.
    - {name: http, protocol: TCP, appProtocol: tcp, port: 80, targetPort: 65003}
{{- end }}
