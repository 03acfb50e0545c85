# `cargo xtask deploy` runs this with promtool.
rule_files: [chart/monitoring/alerts.yaml]
tests:
  - name: a node that joins raises no alert, and four that lose their agents do
    interval: 1m
    input_series:
      - series: kube_daemonset_status_desired_number_scheduled{namespace="kube-system",daemonset="darter"}
        values: 9x9 10x50
      - series: kube_daemonset_status_number_ready{namespace="kube-system",daemonset="darter"}
        values: 9x12 10x16 6x30
      - series: kube_daemonset_status_desired_number_scheduled{namespace="kube-system",daemonset="other"}
        values: 10x60
      - series: kube_daemonset_status_number_ready{namespace="kube-system",daemonset="other"}
        values: 0x60
    alert_rule_test:
      - {eval_time: 12m, alertname: DarterMissing}
      - {eval_time: 29m, alertname: DarterMissing}
      - eval_time: 46m
        alertname: DarterMissing
        exp_alerts:
          - exp_labels: {severity: warning, namespace: kube-system, daemonset: darter}
            exp_annotations:
              summary: "Nodes without a ready agent: 4"
              description: "darter status --cluster, on any other node, names them and the cause"
