# One agent per node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: darter
  labels:
    app.kubernetes.io/name: darter
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: darter
      app.kubernetes.io/component: agent
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod starts beside the old one, whose agent serves its image. The scheduler allows that only if the pods declare
      # no ports, since each would be a host port.
      maxSurge: 10%
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: darter
        app.kubernetes.io/component: agent
    spec:
      serviceAccountName: darter
      # For discovery, which asks the API server.
      automountServiceAccountToken: true
      enableServiceLinks: false
      # The node's container runtime asks 127.0.0.1, and peers are reached without a detour through the pods' network.
      hostNetwork: true
      # This only gives the init container the address of the cluster's DNS, which the agent asks for Services. The agent
      # looks up registries with the node's resolv.conf, so it works while the cluster's DNS is down.
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: darter
      nodeSelector:
        kubernetes.io/os: linux
      # `kubectl label node NODE darter-agent=off` takes the agent off a node.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: darter-agent, operator: NotIn, values: ["off"]}
                  # These nodes run no DaemonSet's pod, and one of them would stop every rollout.
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      tolerations:
        # Every node pulls images.
        - operator: Exists
      # Clients finish their downloads (`drain` in agent.yaml).
      terminationGracePeriodSeconds: 615
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Makes the secret readable for this user.
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # The kubelet makes the folder on the node for root, and fsGroup does not apply to it. This gives it to the agent's
        # user, with what an agent under systemd has left in it, so that what listens on the network need not run as root. It
        # ends before the agent starts, which goes on without a cache where the disk is read-only or full.
        - name: cache-owner
          image: darter
          # What is on the node counts, whatever the tag: with docker no image can be pulled while no agent runs.
          imagePullPolicy: IfNotPresent
          args: [pod, chown, "65532:65532", /var/lib/darter]
          env:
            - {name: CLUSTER_RESOLV_CONF, value: /etc/darter/dns/resolv.conf}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN, DAC_OVERRIDE, FOWNER]
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: cache, mountPath: /var/lib/darter}
            - {name: cluster-dns, mountPath: /etc/darter/dns}
      containers:
        - name: agent
          image: darter
          imagePullPolicy: IfNotPresent
          args: [agent, --config, /etc/darter/config/agent.yaml]
          env:
            - name: DARTER_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: DARTER_NODE_KUBERNETES_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # On the host's network this is the node's own address.
            - name: DARTER_NODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TAKE_OVER, value: "true"}
            - name: POD_DARTER_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_DARTER_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: CLUSTER_RESOLV_CONF, value: /etc/darter/dns/resolv.conf}
          # The admin port is on the loopback of the host, where the kubelet is as well. Without `host` it would ask at the
          # node's address.
          startupProbe:
            # A large cache is looked through before the ports open.
            httpGet: {host: 127.0.0.1, port: 15003, path: "/livez?started"}
            # The old pod stays for this long, and takes over again if the new agent crashes. minReadySeconds would stall
            # rollouts with maxSurge: the controller keeps one timer for all pods, and renews it only for a node's older pod.
            initialDelaySeconds: 75
            periodSeconds: 2
            failureThreshold: 60
            # A new agent that hangs would otherwise get the pod's whole grace period.
            terminationGracePeriodSeconds: 2
          livenessProbe:
            # The node's pulls wait for an agent that hangs. So it has a quarter of a minute, and 2 s to end.
            httpGet: {host: 127.0.0.1, port: 15003, path: /livez}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
            terminationGracePeriodSeconds: 2
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 15003, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            # 1.2 GiB are for cache.write_buffer, which shrinks with this limit. The rest is for the agent and for file pages that
            # wait to be written. Pages that are written are given to whoever needs memory.
            # No limit on CPU: it would slow pulls down when they matter, and the agent takes little otherwise.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: cache, mountPath: /var/lib/darter}
            - {name: config, mountPath: /etc/darter/config, readOnly: true}
            - {name: secret, mountPath: /etc/darter/secret, readOnly: true}
            - {name: node-dns, mountPath: /etc/resolv.conf, readOnly: true}
            - {name: cluster-dns, mountPath: /etc/darter/dns, readOnly: true}
      volumes:
        - name: cache
          hostPath: {path: /var/lib/darter, type: DirectoryOrCreate}
        - name: node-dns
          hostPath: {path: /etc/resolv.conf, type: File}
        - name: cluster-dns
          emptyDir: {medium: Memory}
        - name: config
          configMap: {name: darter}
        # Not optional: a pod waits for it and says so in its events. An agent without a secret would run without peers and
        # nobody would notice.
        - name: secret
          secret: {secretName: darter, defaultMode: 0440}
