# The alerts of prometheusrule.yaml, which fills in __JOB__, __NAMESPACE__ and __RESYNCS__.
# docs/admin/operator.md lists them.
operator:
  - alert: GalaOperatorDown
    expr: absent(up{job="__JOB__", namespace="__NAMESPACE__"} == 1)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The GALA operator is down
      description: Runs keep training, but failed learners are not replaced, new runs do not start, and no status is updated. Check the operator's pod, and the chart's monitoring.namespace.
  - alert: GalaOperatorHasNoLeader
    expr: max(galarun_operator_is_leader{job="__JOB__", namespace="__NAMESPACE__"}) < 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The GALA operator has no leader
      description: Replicas are up, but none holds the Lease or reaches the API server. Read their logs.
  - alert: GalaReconcileErrors
    expr: |
      sum(rate(galarun_operator_reconcile_total{job="__JOB__", namespace="__NAMESPACE__", result="error"}[10m]))
        / sum(rate(galarun_operator_reconcile_total{job="__JOB__", namespace="__NAMESPACE__"}[10m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: More than 10 % of the reconciles fail
      description: "{{ $value | humanizePercentage }} of the reconciles end with an error; see the operator's log."
  - alert: GalaReconcileQueueSlow
    expr: |
      histogram_quantile(0.99, sum by (le) (
        rate(galarun_operator_queue_wait_seconds_bucket{job="__JOB__", namespace="__NAMESPACE__"}[10m]))) > 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The GALA operator's work queue is slow
      description: "The 99th percentile of the wait in the queue is {{ $value | humanizeDuration }}: raise controller.workers."
  - alert: GalaApiRequestsFail
    expr: |
      sum(rate(galarun_operator_api_requests_total{job="__JOB__", namespace="__NAMESPACE__", code=~"0|403|429|5.."}[10m]))
        / sum(rate(galarun_operator_api_requests_total{job="__JOB__", namespace="__NAMESPACE__"}[10m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The GALA operator's API requests fail
      description: "{{ $value | humanizePercentage }} of the requests fail; code 403 means missing rights, 429 an overloaded server."
  - alert: GalaResyncStalled
    expr: |
      max(increase(galarun_operator_resync_total{job="__JOB__", namespace="__NAMESPACE__", result="success"}[__RESYNCS__])) == 0
        and max(galarun_operator_resync_total{job="__JOB__", namespace="__NAMESPACE__", result="success"} offset __RESYNCS__) >= 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The GALA operator has not resynced its cache with the API server
      description: Its decisions may be based on a stale cache. Read its log, and restart it.
runs:
  - alert: GalaRunDegraded
    expr: max by (namespace, name) (galarun_run_info{job="__JOB__", state="Degraded"}) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "GalaRun {{ $labels.namespace }}/{{ $labels.name }} trains with fewer learners than requested"
      description: "kubectl --namespace {{ $labels.namespace }} describe galarun {{ $labels.name }} shows the missing learner and the reason."
  - alert: GalaRunNotStarting
    expr: max by (namespace, name) (galarun_run_info{job="__JOB__", state=~"Pending|Starting"}) == 1
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "GalaRun {{ $labels.namespace }}/{{ $labels.name }} does not start"
      description: "kubectl --namespace {{ $labels.namespace }} describe galarun {{ $labels.name }} shows the reason."
  - alert: GalaRunFailed
    expr: |
      max by (namespace, name, uid) (galarun_run_info{job="__JOB__", state="Failed"}) == 1
        unless max by (namespace, name, uid) (last_over_time(galarun_run_info{job="__JOB__", state="Failed"}[10m] offset 1h)) == 1
    labels: {severity: warning}
    annotations:
      summary: "GalaRun {{ $labels.namespace }}/{{ $labels.name }} failed within the last hour"
      description: "kubectl --namespace {{ $labels.namespace }} describe galarun {{ $labels.name }} shows the reason."
  - alert: GalaLearnersFailing
    expr: |
      max_over_time(sum by (namespace, name) (galarun_run_learners{job="__JOB__", state=~"backing off|failed"})[8m:]) > 0
        and on (namespace, name) max by (namespace, name) (galarun_run_info{job="__JOB__", state!~"Succeeded|Failed"}) == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} learners of GalaRun {{ $labels.namespace }}/{{ $labels.name }} keep failing"
      description: "status.learnerStatuses shows each learner's last failure; the failed pods keep their logs."
  - alert: GalaLearnerIsolated
    expr: max by (namespace, name) (galarun_run_isolated_learners{job="__JOB__"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} learners of GalaRun {{ $labels.namespace }}/{{ $labels.name }} receive from nobody"
      description: "They train alone. status.learnerStatuses marks them as isolated; check DNS and the network between the pods."
  - alert: GalaLearnersComplain
    expr: max by (namespace, name, reason) (galarun_run_complaints{job="__JOB__"}) == 1
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "The learners of GalaRun {{ $labels.namespace }}/{{ $labels.name }} report {{ $labels.reason }}"
      description: "gala status {{ $labels.name }} --namespace {{ $labels.namespace }} shows the cause."
  - alert: GalaRunRolledBack
    expr: time() - max by (namespace, name) (galarun_run_last_rollback_timestamp_seconds{job="__JOB__"}) < 3600
    labels: {severity: warning}
    annotations:
      summary: "GalaRun {{ $labels.namespace }}/{{ $labels.name }} lost training within the last hour"
      description: status.lastRollback says from which steps to which it went back, and why.
  - alert: GalaRunHasNewNotices
    expr: |
      max by (namespace, name, uid) (galarun_run_notices{job="__JOB__"}) > 0
        unless max by (namespace, name, uid) (galarun_run_notices{job="__JOB__"})
          == max by (namespace, name, uid) (last_over_time(galarun_run_notices{job="__JOB__"}[10m] offset 1h))
    labels: {severity: info}
    annotations:
      summary: "GalaRun {{ $labels.namespace }}/{{ $labels.name }} got a notice within the last hour"
      description: "gala status {{ $labels.name }} --namespace {{ $labels.namespace }} shows it."
  - alert: GalaRunNotProgressing
    expr: |
      max by (namespace, name) (changes(galarun_run_steps{job="__JOB__"}[30m])) == 0
        and max by (namespace, name) (galarun_run_info{job="__JOB__", state=~"Running|Degraded"}) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The step count of GalaRun {{ $labels.namespace }}/{{ $labels.name }} does not rise"
      description: The learners are up but take no steps, or the operator cannot reach them on port 7071.
# These need monitoring.podMonitor.
learners:
  - alert: GalaGossipStale
    expr: max by (namespace, run, rank) (gala_gossip_staleness_seconds) > 30
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Learner {{ $labels.rank }} of {{ $labels.namespace }}/{{ $labels.run }} mixes stale parameters"
      description: "Parameters are {{ $value }} seconds old when mixed: the network is slow, or a learner's updates take very long. gossip.precision bfloat16 halves the messages, and a larger gossip.everyUpdates sends fewer."
  - alert: GalaCheckpointsStale
    expr: |
      max by (namespace, run, rank) (increase(gala_events_total{event="checkpoint"}[6h])) == 0
        and on (namespace, run, rank) max by (namespace, run, rank) (gala_events_total{event="checkpoint"} offset 6h) >= 0
        and on (namespace, run) max by (namespace, run) (gala_steps_per_second) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Learner {{ $labels.rank }} of {{ $labels.namespace }}/{{ $labels.run }} has written no checkpoint for six hours"
      description: Check the learner's log for a full volume, or set spec.checkpoint.everySeconds.
