# Alerts for Prometheus. `page`: clients notice. `ticket`: tokens come slower than they could.
groups:
  - name: paceline
    rules:
      - alert: PacelineNoVerifier
        expr: (sum(paceline_links{side="verifier", state="up"}) or 0 * sum(paceline_requests_running)) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: No verifier is up; nothing can be answered.
          action: See the verifiers' logs, and whether the router reaches them (`paceline status`).
      - alert: PacelineRequestsFail
        expr: |
          sum(rate(paceline_requests_total{outcome=~"internal|unavailable|deadline_exceeded"}[5m]))
            / sum(rate(paceline_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          action: internal is a bug, and the router's log has it; else look at the workers.
      - alert: PacelineRequestsRefused
        expr: sum(rate(paceline_requests_total{outcome="resource_exhausted"}[5m])) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Requests have been refused for ten minutes, {{ $value | humanize }} a second.
          action: More verifiers, or more KV space and router.max_sessions; or tenants' quotas are too small.
      - alert: PacelineSlowFirstToken
        expr: histogram_quantile(0.95, sum by (le) (rate(paceline_time_to_first_token_seconds_bucket[5m]))) > 10
        for: 10m
        labels: {severity: page}
        annotations:
          summary: One request in twenty waits longer than {{ $value | humanizeDuration }} for its first token.
          action: If paceline_request_queue_seconds is as long, places are missing; else prompts are long or steps slow.
      - alert: PacelineWorkerDown
        expr: paceline_links{state="down"} == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.side }} worker {{ $labels.worker }} is down."
          action: Others have its sessions. Its log says why it ended; `paceline status` why it can't be reached.
      - alert: PacelineStepsFail
        expr: increase(paceline_failed_steps_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: Steps fail on {{ $labels.instance }}; their sessions are opened again.
          action: See its log. After three in a row the process ends.
      - alert: PacelineKvFull
        expr: sum by (instance) (rate(paceline_recomputed_tokens_total[5m])) > 0.1 * sum by (instance) (rate(paceline_step_rows_total[5m]))
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} spends over a tenth of its steps on what it had to give up for lack of KV space."
          action: Raise engine.kv_tokens, add a verifier, or lower router.max_sessions.
      - alert: PacelineBreakerOpen
        expr: paceline_breakers{state="open"} == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Draft worker {{ $labels.worker }} is not asked for drafts, for it doesn't answer in time.
          action: See its log and paceline_draft_run_seconds; router.draft_deadline_ms says what is in time.
      - alert: PacelineDraftsLate
        expr: |
          sum(rate(paceline_missed_drafts_total[10m]))
            / (sum(rate(paceline_missed_drafts_total[10m])) + sum(rate(paceline_verify_rounds_total[10m]))) > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the rounds that wait for drafts go without."
          action: Add draft workers, or take a faster drafter.
      - alert: PacelineDraftsRejected
        expr: |
          sum by (drafter) (rate(paceline_draft_tokens_total{fate="accepted"}[30m]))
            / sum by (drafter) (rate(paceline_draft_tokens_total{fate=~"accepted|rejected"}[30m])) < 0.2
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The target accepts {{ $value | humanizePercentage }} of what drafter {{ $labels.drafter }} proposes.
          action: Train a drafter on this traffic (`paceline train`), or take another.
      - alert: PacelineUnaudited
        expr: sum(increase(paceline_unaudited_answers_total[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Answers leave before the audit log has them.
          action: Its disk is full or slow; the router's log says which.
