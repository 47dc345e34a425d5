# When alerts fire, and when they don't; for `promtool test rules`.
rule_files: [../../../deploy/prometheus/alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'paceline_links{side="verifier", worker="a:1", state="up"}', values: "1x5 0x30"}
      - {series: 'paceline_links{side="verifier", worker="a:1", state="down"}', values: "0x5 1x30"}
      - {series: 'paceline_requests_total{outcome="stop"}', values: "0+60x40"}
      - {series: 'paceline_requests_total{outcome="unavailable"}', values: "0x5 0+10x30"}
    alert_rule_test:
      - {eval_time: 5m, alertname: PacelineNoVerifier}
      - {eval_time: 5m, alertname: PacelineRequestsFail}
      - eval_time: 8m
        alertname: PacelineNoVerifier
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: No verifier is up, so no request can be served.
              action: Check the verifiers' logs, and run `paceline status` to see whether the router can reach them.
      - eval_time: 30m
        alertname: PacelineRequestsFail
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: 14.29% of requests fail.
              action: The outcome `internal` is a bug; see the router's log. For other outcomes, check the workers.
  - interval: 1m
    input_series:
      - {series: 'paceline_draft_tokens_total{drafter="ngram", fate="accepted"}', values: "0+10x80"}
      - {series: 'paceline_draft_tokens_total{drafter="ngram", fate="rejected"}', values: "0+90x80"}
      - {series: 'paceline_draft_tokens_total{drafter="prediction", fate="accepted"}', values: "0+10x80"}
      - {series: 'paceline_draft_tokens_total{drafter="prediction", fate="rejected"}', values: "0+90x80"}
      - {series: 'paceline_late_draft_verdicts_total{drafter="continuation", verdict="accepted"}', values: "0+10x80"}
      - {series: 'paceline_late_draft_verdicts_total{drafter="continuation", verdict="rejected"}', values: "0+90x80"}
      - {series: 'paceline_draft_tokens_total{drafter="dspark", fate="accepted"}', values: "0+10x80"}
      - {series: 'paceline_draft_tokens_total{drafter="dspark", fate="rejected"}', values: "0+90x80"}
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="accepted"}', values: "0+50x80"}
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="rejected"}', values: "0+50x80"}
    alert_rule_test:
      - eval_time: 75m
        alertname: PacelineDraftsRejected
        exp_alerts:
          - exp_labels: {severity: ticket, drafter: dspark}
            exp_annotations:
              summary: The target accepts 10% of what drafter dspark proposes.
              action: Train a drafter on this traffic (`paceline train`), or choose another drafter.
  - name: a drafter is too poor to be verified
    interval: 1m
    input_series:
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="accepted"}', values: "900x80"}
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="rejected"}', values: "100x80"}
      - {series: 'paceline_late_draft_verdicts_total{drafter="model", verdict="accepted"}', values: "0+5x80"}
      - {series: 'paceline_late_draft_verdicts_total{drafter="model", verdict="rejected"}', values: "0+95x80"}
    alert_rule_test:
      - eval_time: 75m
        alertname: PacelineDraftsRejected
        exp_alerts:
          - exp_labels: {severity: ticket, drafter: model}
            exp_annotations:
              summary: The target accepts 5% of what drafter model proposes.
              action: Train a drafter on this traffic (`paceline train`), or choose another drafter.
  - name: no router has ever responded
    interval: 1m
    input_series:
      - {series: 'up{job="paceline-router"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 2m
        alertname: PacelineNoRouter
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations: &no_router
              summary: No router responds, so no request can be served.
              action: Check the routers, and then the verifiers, because a new router listens only once it has one. If they are serving, check Prometheus's targets.
  - name: production loses one router, then its verifier, then the other router, while staging is healthy
    interval: 1m
    input_series:
      - {series: 'paceline_build_info{namespace="production", service="router", instance="a"}', values: "1x2 stale"}
      - {series: 'paceline_build_info{namespace="production", service="router", instance="b"}', values: "1x10 stale"}
      - {series: 'paceline_build_info{namespace="production", service="draft"}', values: "1x99"}
      - {series: 'paceline_links{namespace="production", side="verifier", state="up"}', values: "1x5 0x4 stale"}
      - {series: 'paceline_build_info{namespace="staging", service="router"}', values: "1x99"}
      - {series: 'paceline_links{namespace="staging", side="verifier", state="up"}', values: "1x99"}
    alert_rule_test:
      - {eval_time: 8m, alertname: PacelineNoRouter}
      - eval_time: 8m
        alertname: PacelineNoVerifier
        exp_alerts:
          - exp_labels: {severity: page, namespace: production}
            exp_annotations:
              summary: No verifier is up, so no request can be served.
              action: Check the verifiers' logs, and run `paceline status` to see whether the router can reach them.
      - eval_time: 12m
        alertname: PacelineNoRouter
        exp_alerts: &production_is_down
          - {exp_labels: {severity: page, namespace: production}, exp_annotations: *no_router}
      - {eval_time: 90m, alertname: PacelineNoRouter, exp_alerts: *production_is_down}
  - name: a guardrails file is refused and then corrected
    interval: 1m
    input_series:
      - {series: 'paceline_guardrails_rules_valid{instance="a"}', values: "1x2 0x4 1x4"}
    alert_rule_test:
      - {eval_time: 2m, alertname: PacelineGuardrailsRefused}
      - eval_time: 5m
        alertname: PacelineGuardrailsRefused
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: The guardrails file is refused on a, so the last valid rules stay in force.
              action: Run `paceline status` for the error, correct the file, and confirm with `paceline guardrails check`.
      - {eval_time: 10m, alertname: PacelineGuardrailsRefused}
  - name: Redis fails over, stays down, or comes and goes
    interval: 20s
    input_series:
      - {series: 'paceline_redis_unavailable{use="cache"}', values: "0 1 1 0x12"}
      - {series: 'paceline_redis_unavailable{use="budgets", instance="a"}', values: "0 1x14"}
      - {series: 'paceline_redis_unavailable{use="budgets", instance="b"}', values: "0x15"}
      - {series: 'paceline_redis_unavailable{use="registry"}', values: "0 1 0 1 0 1 0 1 0 1 0 1 0 1 0"}
    promql_expr_test:
      - eval_time: 4m
        expr: max by (use) (max_over_time(ALERTS{alertname="PacelineRedisUnavailable", alertstate="firing"}[1h]))
        exp_samples:
          - {labels: '{use="budgets"}', value: 1}
          - {labels: '{use="registry"}', value: 1}
  - name: a pool is stuck, while others start slowly or follow a rising load
    interval: 1m
    input_series:
      - {series: 'paceline_autoscaler_desired_replicas{deployment="stuck"}', values: "2 5x30"}
      - {series: 'paceline_autoscaler_ready_replicas{deployment="stuck"}', values: "2 3x30"}
      - {series: 'paceline_autoscaler_desired_replicas{deployment="slow"}', values: "2 5x30"}
      - {series: 'paceline_autoscaler_ready_replicas{deployment="slow"}', values: "2x12 5x18"}
      - {series: 'paceline_autoscaler_desired_replicas{deployment="rising"}', values: "4+1x30"}
      - {series: 'paceline_autoscaler_ready_replicas{deployment="rising"}', values: "2+1x30"}
    promql_expr_test:
      - eval_time: 30m
        expr: max by (deployment) (max_over_time(ALERTS{alertname="PacelineScalingStuck", alertstate="firing"}[1h]))
        exp_samples:
          - {labels: '{deployment="stuck"}', value: 1}
  - name: autoscalers stay at a pool's maximum or their budget, while others touch the maximum or keep a reserve
    interval: 1m
    input_series:
      - {series: 'paceline_autoscaler_decisions_total{namespace="full", reason="limit"}', values: "0+6x30"}
      - {series: 'paceline_autoscaler_decisions_total{namespace="poor", reason="budget"}', values: "0+6x30"}
      - {series: 'paceline_autoscaler_decisions_total{namespace="peak", reason="limit"}', values: "0+6x5 30x25"}
      - {series: 'paceline_autoscaler_decisions_total{namespace="idle", reason="reserve"}', values: "0+6x30"}
    promql_expr_test:
      - eval_time: 30m
        expr: max by (alertname, namespace) (max_over_time(ALERTS{alertname=~".*Autoscaler.*", alertstate="firing"}[1h]))
        exp_samples:
          - {labels: '{alertname="PacelineAutoscalerAtLimit", namespace="full"}', value: 1}
          - {labels: '{alertname="PacelineAutoscalerAtLimit", namespace="poor"}', value: 1}
  - name: autoscalers lack metrics or a leader, while others see one manual resize or hand over
    interval: 1m
    input_series:
      - {series: 'paceline_autoscaler_decisions_total{namespace="blind", reason="fallback"}', values: "0+6x30"}
      - {series: 'paceline_autoscaler_decisions_total{namespace="resized", reason="other_owner"}', values: "0+6x5 30x25"}
      - {series: 'paceline_autoscaler_leader{namespace="leaderless"}', values: "0x30"}
      - {series: 'paceline_autoscaler_leader{namespace="handover", instance="a"}', values: "1x5 stale"}
      - {series: 'paceline_autoscaler_leader{namespace="handover", instance="b"}', values: "0x6 1x24"}
    promql_expr_test:
      - eval_time: 30m
        expr: max by (alertname, namespace) (max_over_time(ALERTS{alertname=~".*Autoscaler.*", alertstate="firing"}[1h]))
        exp_samples:
          - {labels: '{alertname="PacelineAutoscalerBlocked", namespace="blind"}', value: 1}
          - {labels: '{alertname="PacelineNoAutoscaler", namespace="leaderless"}', value: 1}
