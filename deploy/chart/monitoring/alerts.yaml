# Rules for Prometheus (`rule_files`). In most of these cases, agents go on with the registry.
groups:
  - name: darter
    rules:
      - alert: DarterDown
        expr: up == 0 and on (job, instance) last_over_time(darter_members[1d])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.instance }} does not answer"
          description: "Its log says why: kubectl logs --previous, or journalctl -u darter"
      - alert: DarterMissing
        # Prometheus has no target for a pod that is Pending or Evicted. These series are kube-state-metrics'.
        expr: kube_daemonset_status_desired_number_scheduled{daemonset="darter"} - kube_daemonset_status_number_ready > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Nodes without a ready agent: {{ $value }}"
          description: "darter status --cluster, on any other node, names them and the cause"
      - alert: DarterAlone
        expr: darter_alone == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches no other agent, and gets everything from the registry"
          description: "Let 8002/udp or 8002/tcp through between the nodes, and compare secret_file and node.cluster. On the node: darter status"
      - alert: DarterIsolated
        expr: darter_check_failing{check="isolation"} == 1 or ignoring (check) darter_isolated == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets pieces from nobody, and asks the registry alone"
          description: "Let 15001/tcp and 15001/udp through between the nodes. On the node: darter status"
      - alert: DarterWithoutCache
        expr: darter_cache_usable == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can cache nothing, and passes all requests to the registry"
          description: "Free space on the disk of cache.dir, or mend it. On the node: darter status"
      - alert: DarterCertificateEnds
        # Unlike a fixed number of days, the check allows for short-lived certificates.
        expr: darter_check_failing{check="certificates"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate on {{ $labels.instance }} ends soon or is not valid. Pulls that need it fail then"
          description: "darter status --cluster names the file and the date. Replace the file, and the agent takes it by itself"
      - alert: DarterCheckFails
        expr: darter_check_failing{check!~"members|isolation|cache|certificates"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The check {{ $labels.check }} fails on {{ $labels.instance }}"
          description: "darter status --cluster, on any node, names the cause and the cure"
      - alert: DarterSplit
        expr: min(darter_members) < 0.9 * max(darter_members)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Some agents see fewer members than others: each part of the cluster fetches its own copy"
          description: "darter peers on a node that sees few names those that are missing"
      - alert: DarterStandsIn
        expr: sum by (job) (increase(darter_stand_in_age_seconds_count[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A registry or the hub is down or limits a client, and agents repeat its earlier answers"
          description: "darter status --cluster names a source that is down. darter images says what a new node can start"
      - alert: DarterWrongBytes
        expr: increase(darter_poisoned_blobs_total[1h]) > 0 or increase(darter_peer_wrong_bytes_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was given wrong bytes, and threw them away"
          description: "The agent's log names the registry or the member. A disk or memory that fails does this, too"
