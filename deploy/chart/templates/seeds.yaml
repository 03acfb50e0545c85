{{- if .Values.seeds }}
# Why it is so is in deploy/kustomize/components/seed.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: darter-seed
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
    app.kubernetes.io/component: seed
spec:
  replicas: {{ .Values.seeds }}
  serviceName: darter
  podManagementPolicy: Parallel
  selector:
    matchLabels: &seed
      {{- include "darter.selector" . | nindent 6 }}
      app.kubernetes.io/component: seed
  template:
    metadata:
      labels:
        {{- include "darter.pod.labels" . | nindent 8 }}
        app.kubernetes.io/component: seed
      annotations:
        {{- include "darter.annotations" . | nindent 8 }}
    spec:
      serviceAccountName: {{ include "darter.seed.account" . }}
      {{- include "darter.pod" . | nindent 6 }}
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: darter
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: *seed
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          {{- include "darter.container" . | nindent 10 }}
          env:
            - {name: DARTER_NODE_ROLE, value: seed}
            - name: DARTER_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.zones }}
            - name: DARTER_NODE_KUBERNETES_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            - name: DARTER_NODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: DARTER_CACHE_DIR, value: /var/lib/darter/cache}
            - {name: DARTER_ADMIN_LISTEN, value: "{{ ternary "[::]" "0.0.0.0" (contains ":" (include "darter.admin.host" .)) }}:{{ include "darter.port.admin" . }}"}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: peer, protocol: UDP, containerPort: {{ include "darter.port.peer" . }}}
            - {name: gossip, protocol: UDP, containerPort: {{ include "darter.port.gossip" . }}}
            - {name: admin, protocol: TCP, containerPort: {{ include "darter.port.admin" . }}}
          startupProbe:
            httpGet: {port: admin, path: /livez}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {port: admin, path: /livez}
            {{- include "darter.liveness" . | nindent 12 }}
          readinessProbe:
            httpGet: {port: admin, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 2
          volumeMounts:
            - {name: cache, mountPath: /var/lib/darter}
            {{- include "darter.mounts" . | nindent 12 }}
      volumes:
        {{- include "darter.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: cache
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.seedStorage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.seedStorage.size }}
{{- end }}
