{{- /* --reuse-values passes old defaults from release to release, among them a PriorityClass that evicts pods. */}}
{{- if not (hasKey .Values "minReadySeconds") }}
{{- fail "minReadySeconds is missing, because --reuse-values has kept the defaults of an old chart: upgrade with --reset-then-reuse-values instead" }}
{{- end }}
{{- $named := include "darter.registries" . }}
{{- if and .Values.crio (not $named) }}
{{- fail "crio needs the registries that are meant, in config.registries" }}
{{- end }}
{{- if and .Values.docker.ca (not (dig "hijack" "hosts" list .Values.config)) }}
{{- fail "docker.ca needs the registries that are meant, in config.hijack.hosts" }}
{{- end }}
{{- $admin := include "darter.port.admin" . }}
{{- $host := include "darter.admin.host" . }}
{{- $cache := (include "darter.config" . | fromYaml).cache.dir | default "/var/lib/darter" | quote }}
{{- $blobs := include "darter.runtimeBlobs" . }}
{{- if and .Values.runtimeSocket (not $blobs) }}
{{- fail "runtimeSocket needs containerd's blobs: remove runtimeBlobs: none" }}
{{- end }}
{{- if .Values.config.credential_provider }}
{{- fail "config.credential_provider is for hosts: in the chart, set credentialProvider" }}
{{- end }}
# deploy/kustomize/base/daemonset.yaml has the reasons for these settings. `cargo xtask deploy` compares the two.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: darter
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "darter.labels" . | nindent 4 }}
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels:
      {{- include "darter.selector" . | nindent 6 }}
      app.kubernetes.io/component: agent
  updateStrategy:
    {{- include "darter.strategy" . | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "darter.pod.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
      annotations:
        {{- include "darter.annotations" . | nindent 8 }}
    spec:
      serviceAccountName: darter
      {{- include "darter.pod" . | nindent 6 }}
      hostNetwork: true
      dnsPolicy: {{ ternary "Default" "ClusterFirstWithHostNet" (empty .Values.nodeResolvConf) }}
      {{- with include "darter.priorityClass" . }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      nodeSelector:
        {{- toYaml .Values.nodeSelector | nindent 8 }}
      affinity:
        {{- include "darter.affinity" . | nindent 8 }}
      tolerations:
        {{- with .Values.startupTaint }}
        - {key: {{ . | quote }}, operator: Exists}
        {{- end }}
        {{- toYaml .Values.tolerations | nindent 8 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        {{- if .Values.runtimeSocket }}
        supplementalGroups: [{{ int64 .Values.runtimeSocketGroup }}]
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
        {{- if .Values.selinux }}
        seLinuxOptions: {type: spc_t}
        {{- end }}
      initContainers:
        - name: cache-owner
          {{- include "darter.containerd" . | nindent 10 }}
          {{- include "darter.init.resources" . | nindent 10 }}
          args: [pod, chown, "65532:65532", {{ $cache }}]
          {{- if .Values.nodeResolvConf }}
          env:
            - {name: CLUSTER_RESOLV_CONF, value: /etc/darter/dns/resolv.conf}
          {{- end }}
          {{- if .Values.podMonitor }}
          # For PodMonitors that name this port. Prometheus sees an init container's ports, and the scheduler does not.
          ports:
            - {name: admin, protocol: TCP, containerPort: {{ $admin }}}
          {{- end }}
          volumeMounts:
            - {name: cache, mountPath: {{ $cache }}}
            {{- if .Values.nodeResolvConf }}
            - {name: cluster-dns, mountPath: /etc/darter/dns}
            {{- end }}
        {{- with or .Values.containerd .Values.crio }}
        - name: containerd
          {{- include "darter.containerd" $ | nindent 10 }}
          {{- include "darter.init.resources" $ | nindent 10 }}
          # It never fails. What is left to do is in its termination message.
          args:
            - pod
            - containerd
            - --root=/host
            - --config=/etc/darter/config/agent.yaml
            {{- if kindIs "string" . }}
            - --containerd={{ . }}
            {{- end }}
          env:
            - name: DARTER_NODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: POD, value: "{{ $.Release.Namespace }}/$(POD_NAME)"}
            {{- if not $.Values.containerd }}
            - {name: CRIO_ONLY, value: "true"}
            {{- end }}
            {{- if $.Values.allRegistries }}
            - {name: ALL_REGISTRIES, value: "true"}
            {{- end }}
          volumeMounts:
            - {name: cache, mountPath: {{ $cache }}}
            {{- include "darter.containerd.mounts" $ | nindent 12 }}
            {{- include "darter.mounts" $ | nindent 12 }}
            {{- if $.Values.nodeResolvConf }}
            - {name: node-dns, mountPath: /etc/resolv.conf, readOnly: true}
            {{- end }}
        {{- end }}
        {{- if .Values.credentialProvider }}
        {{- include "darter.provider.container" . | nindent 8 }}
        {{- end }}
      containers:
        - name: agent
          {{- include "darter.container" . | nindent 10 }}
          env:
            - name: DARTER_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if or .Values.zones .Values.startupTaint }}
            - name: DARTER_NODE_KUBERNETES_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- with .Values.startupTaint }}
            - {name: DARTER_NODE_STARTUP_TAINT, value: {{ . | quote }}}
            {{- end }}
            - name: DARTER_NODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TAKE_OVER, value: "true"}
            - {name: POD_DARTER_IMAGE, value: {{ include "darter.image" . | quote }}}
            - name: POD_DARTER_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_DARTER_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: POD_DARTER_CONFIG_MAP, value: darter}
            - {name: POD_DARTER_CHECKSUM, value: {{ include "darter.environment.checksum" . | quote }}}
            {{- if .Values.nodeResolvConf }}
            - {name: CLUSTER_RESOLV_CONF, value: /etc/darter/dns/resolv.conf}
            {{- end }}
            {{- if .Values.nodeMountTable }}
            - {name: POD_DARTER_MOUNT_TABLE, value: /etc/darter/mount-table}
            {{- end }}
            {{- if .Values.podMonitor }}
            - {name: DARTER_ADMIN_LISTEN, value: "{{ ternary "[::]" "0.0.0.0" (contains ":" $host) }}:{{ $admin }}"}
            {{- end }}
            {{- if .Values.models }}
            - {name: DARTER_ENDPOINTS_LISTEN, value: "{{ ternary "[::]" "0.0.0.0" (contains ":" $host) }}:65003"}
            {{- end }}
            {{- if .Values.docker.ca }}
            - {name: DARTER_HIJACK_CERT, value: /etc/darter/ca/ca.crt}
            - {name: DARTER_HIJACK_KEY, value: /etc/darter/ca/ca.key}
            {{- end }}
            {{- with $blobs }}
            - {name: DARTER_CACHE_RUNTIME_BLOBS, value: {{ . | quote }}}
            {{- end }}
            {{- with .Values.runtimeSocket }}
            - {name: DARTER_CACHE_RUNTIME_SOCKET, value: {{ . | quote }}}
            {{- end }}
            {{- if .Values.unpack }}
            - {name: DARTER_UNPACK_ENABLED, value: "true"}
            {{- end }}
            {{- if .Values.nodeCAs }}
            - {name: SSL_CERT_FILE, value: /etc/darter/node-cas.crt}
            {{- end }}
            {{- if .Values.credentialProvider }}
            {{- include "darter.provider.env" . | nindent 12 }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          startupProbe:
            httpGet: {host: {{ $host | quote }}, port: {{ $admin }}, path: "/livez?started"}
            initialDelaySeconds: {{ max .Values.minReadySeconds .Values.takeOverSeconds }}
            periodSeconds: 2
            failureThreshold: 60
            terminationGracePeriodSeconds: 2
          livenessProbe:
            httpGet: {host: {{ $host | quote }}, port: {{ $admin }}, path: /livez}
            {{- include "darter.liveness" . | nindent 12 }}
          readinessProbe:
            httpGet: {host: {{ $host | quote }}, port: {{ $admin }}, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 2
          volumeMounts:
            - {name: cache, mountPath: {{ $cache }}}
            {{- include "darter.mounts" . | nindent 12 }}
            {{- if .Values.nodeResolvConf }}
            - {name: node-dns, mountPath: /etc/resolv.conf, readOnly: true}
            - {name: cluster-dns, mountPath: /etc/darter/dns, readOnly: true}
            {{- end }}
            {{- /* Also without entries, because adding the first one must replace no pod. */}}
            {{- if .Values.nodeMountTable }}
            - {name: mount-table, mountPath: /etc/darter/mount-table, readOnly: true}
            {{- end }}
            {{- if .Values.docker.ca }}
            - {name: ca, mountPath: /etc/darter/ca, readOnly: true}
            {{- end }}
            {{- with $blobs }}
            - {name: runtime-blobs, mountPath: {{ . | quote }}, readOnly: true}
            {{- end }}
            {{- with .Values.runtimeSocket }}
            # The folder, since containerd makes its socket anew at each start. Mounts of containers below it must be able to go.
            - {name: runtime-socket, mountPath: {{ dir . | quote }}, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
            {{- if .Values.unpack }}
            - {name: extractor, mountPath: /run/darter-extractor, readOnly: true}
            {{- end }}
            {{- if .Values.nodeCAs }}
            - {name: node-cas, mountPath: /etc/darter/node-cas.crt, readOnly: true}
            {{- end }}
            {{- if .Values.credentialProvider }}
            {{- include "darter.provider.mounts" . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "darter.volumes" . | nindent 8 }}
        - name: cache
          hostPath: {path: {{ $cache }}, type: DirectoryOrCreate}
        {{- with .Values.nodeResolvConf }}
        - name: node-dns
          hostPath: {path: {{ . | quote }}, type: File}
        - name: cluster-dns
          emptyDir: {medium: Memory}
        {{- end }}
        {{- with .Values.nodeMountTable }}
        - {name: mount-table, hostPath: {path: {{ . | quote }}, type: File}}
        {{- end }}
        {{- if .Values.docker.ca }}
        - name: ca
          secret: {secretName: {{ .Values.docker.ca | quote }}, defaultMode: 288} # 0440
        {{- end }}
        {{- with $blobs }}
        - name: runtime-blobs
          hostPath: {path: {{ . | quote }}, type: DirectoryOrCreate}
        {{- end }}
        {{- with .Values.runtimeSocket }}
        - name: runtime-socket
          hostPath: {path: {{ dir . | quote }}, type: DirectoryOrCreate}
        {{- end }}
        {{- if .Values.unpack }}
        - name: extractor
          hostPath: {path: /run/darter-extractor, type: DirectoryOrCreate}
        {{- end }}
        {{- with .Values.nodeCAs }}
        - name: node-cas
          hostPath: {path: {{ . | quote }}, type: File}
        {{- end }}
        {{- if .Values.credentialProvider }}
        {{- include "darter.provider.volumes" . | nindent 8 }}
        {{- end }}
        {{- if or .Values.containerd .Values.crio }}
        {{- include "darter.containerd.volumes" . | nindent 8 }}
        {{- end }}
