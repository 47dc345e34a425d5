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
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="accepted"}', values: "0+50x80"}
      - {series: 'paceline_draft_tokens_total{drafter="model", fate="rejected"}', values: "0+50x80"}
    alert_rule_test:
      - eval_time: 75m
        alertname: PacelineDraftsRejected
        exp_alerts:
          - exp_labels: {severity: ticket, drafter: ngram}
            exp_annotations:
              summary: The target accepts 10% of what drafter ngram proposes.
              action: Train a drafter on this traffic (`paceline train`), or choose another drafter.
