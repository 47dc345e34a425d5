# Prometheus alerting rules. Severity `page` means that clients are affected; `ticket` means degraded operation.
# Fleets that share a Prometheus need different `namespace` labels. The Helm chart restricts its copy to one release.
groups:
  - name: paceline
    rules:
      # The other pages need a live router's series. The first clause finds one fleet's outage beside healthy fleets.
      - alert: PacelineNoRouter
        expr: |
          (
            count by (namespace) (last_over_time(paceline_build_info[1h]))
              unless count by (namespace) (paceline_build_info{service="router"})
          ) or on () count(absent(paceline_build_info{service="router"}))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No router responds, so no request can be served.
          action: Check the routers, and then the verifiers, because a new router listens only once it has one. If they are serving, check Prometheus's targets.
      - alert: PacelineNoVerifier
        expr: (sum by (namespace) (paceline_links{side="verifier", state="up"}) or 0 * sum by (namespace) (paceline_requests_running)) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: No verifier is up, so no request can be served.
          action: Check the verifiers' logs, and run `paceline status` to see whether the router can reach them.
      - alert: PacelineRequestsFail
        expr: |
          sum by (namespace) (rate(paceline_requests_total{outcome=~"internal|unavailable|deadline_exceeded"}[5m]))
            / sum by (namespace) (rate(paceline_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          action: The outcome `internal` is a bug; see the router's log. For other outcomes, check the workers.
      - alert: PacelineRequestsRefused
        expr: sum by (namespace) (rate(paceline_requests_total{outcome="resource_exhausted"}[5m])) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Requests have been rejected for ten minutes, at {{ $value | humanize }} per second.
          action: Add verifiers, or raise engine.kv_tokens and router.max_sessions. Also check the tenants' quotas.
      - alert: PacelineSlowFirstToken
        expr: histogram_quantile(0.95, sum by (namespace, le) (rate(paceline_time_to_first_token_seconds_bucket[5m]))) > 10
        for: 10m
        labels: {severity: page}
        annotations:
          summary: The p95 time to first token is {{ $value | humanizeDuration }}.
          action: If paceline_request_queue_seconds is similar, there are too few concurrency slots. Otherwise prompts are long or steps are slow.
      - alert: PacelineWorkerDown
        expr: paceline_links{state="down"} == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.side }} worker {{ $labels.worker }} is down."
          action: Its sessions fail over to other workers. Check its log, and `paceline status` for the connection error.
      - alert: PacelineStepsFail
        expr: increase(paceline_failed_steps_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: Engine steps are failing on {{ $labels.instance }}, and the affected sessions are reopened.
          action: Check its log. The process exits after three consecutive failures.
      - alert: PacelineKvFull
        expr: sum by (namespace, instance) (rate(paceline_recomputed_tokens_total[5m])) > 0.1 * sum by (namespace, instance) (rate(paceline_step_rows_total[5m]))
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} spends over 10% of its batched tokens on recomputation after preemption, because its KV cache is full."
          action: Raise engine.kv_tokens, add a verifier, or lower router.max_sessions.
      - alert: PacelineBreakerOpen
        expr: paceline_breakers{state="open"} == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The circuit breaker of draft worker {{ $labels.worker }} is open, because its drafts miss their deadline.
          action: Check its log, and compare paceline_draft_run_seconds with router.draft_deadline_ms.
      - alert: PacelineDraftsLate
        expr: |
          sum by (namespace) (rate(paceline_missed_drafts_total[10m]))
            / (sum by (namespace) (rate(paceline_missed_drafts_total[10m])) + sum by (namespace) (rate(paceline_verify_rounds_total[10m]))) > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of speculative rounds miss their draft deadline."
          action: Add draft workers, or choose a faster drafter.
      # Lookups and predicted outputs are exempt: their acceptance depends on the traffic, and there is nothing to repair.
      - alert: PacelineDraftsRejected
        expr: |
          sum by (namespace, drafter) (rate(paceline_draft_tokens_total{fate="accepted", drafter!~"ngram|continuation|prediction"}[30m]))
            / sum by (namespace, drafter) (rate(paceline_draft_tokens_total{fate=~"accepted|rejected"}[30m])) < 0.2
          or sum by (namespace, drafter) (rate(paceline_late_draft_verdicts_total{verdict="accepted", drafter!~"ngram|continuation|prediction"}[30m]))
            / sum by (namespace, drafter) (rate(paceline_late_draft_verdicts_total[30m])) < 0.2
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The target accepts {{ $value | humanizePercentage }} of what drafter {{ $labels.drafter }} proposes.
          action: Train a drafter on this traffic (`paceline train`), or choose another drafter.
      - alert: PacelineUnaudited
        expr: sum by (namespace) (increase(paceline_unaudited_answers_total[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Responses are being sent before their audit records are written.
          action: The audit log's disk is full or slow. Check the router's log.
      - alert: PacelineGuardrailsRefused
        expr: paceline_guardrails_rules_valid == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The guardrails file is refused on {{ $labels.instance }}, so the last valid rules stay in force.
          action: Run `paceline status` for the error, correct the file, and confirm with `paceline guardrails check`.
      # The window also catches a server that keeps coming and going. A failover of under a minute raises no alert.
      - alert: PacelineRedisUnavailable
        expr: max by (namespace, use) (max_over_time(paceline_redis_unavailable[1m])) == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Redis is unavailable for {{ $labels.use }}.
          action: Search the services' logs for "without Redis" to see the error. Meanwhile routers share no state, and workers cannot register there.
      # The window exempts a pool that follows a rising load.
      - alert: PacelineScalingStuck
        expr: |
          max by (namespace, deployment) (min_over_time(paceline_autoscaler_desired_replicas[5m]))
            - max by (namespace, deployment) (paceline_autoscaler_ready_replicas) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.deployment }} lacks {{ $value }} of its desired workers."
          action: Look for pending or crashing workers, and for exhausted GPUs or quotas. In `export` mode, check the HPA or KEDA.
      - alert: PacelineAutoscalerBlocked
        expr: sum by (namespace, reason) (rate(paceline_autoscaler_decisions_total{reason=~"api_error|other_owner|fallback"}[5m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The autoscaler cannot follow the load, for the reason {{ $labels.reason }}.
          action: Its log explains each decision. Check its Role (api_error), a competing HPA (other_owner), or its access to metrics (fallback).
      - alert: PacelineAutoscalerAtLimit
        expr: sum by (namespace, reason) (rate(paceline_autoscaler_decisions_total{reason=~"limit|budget"}[5m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The autoscaler needs more workers than its {{ $labels.reason }} allows.
          action: paceline_autoscaler_needed_replicas gives the sizes. Raise the pool's maximum (limit) or goals.gpu_hours_per_day (budget), or relax the latency targets.
      - alert: PacelineNoAutoscaler
        expr: |
          count by (namespace) (last_over_time(paceline_autoscaler_leader[6h]))
            unless sum by (namespace) (paceline_autoscaler_leader) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: No autoscaler leads, so the pools keep their sizes.
          action: Check that it runs and can update its Lease. If you removed it, this alert ends after six hours.
