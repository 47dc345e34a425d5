# For `promtool test rules`, beside the rules of the release `it` in the namespace `llm`. That release loses its
# verifiers after 5 minutes and its routers after 10, while one beside it and one of the same name stay healthy.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'paceline_build_info{namespace="llm", app_kubernetes_io_instance="it", service="router"}', values: "1x10 stale"}
      - {series: 'paceline_links{namespace="llm", app_kubernetes_io_instance="it", side="verifier", state="up"}', values: "1x5 0x4 stale"}
      - {series: 'paceline_build_info{namespace="llm", app_kubernetes_io_instance="other", service="router"}', values: "1x99"}
      - {series: 'paceline_links{namespace="llm", app_kubernetes_io_instance="other", side="verifier", state="up"}', values: "1x99"}
      - {series: 'paceline_build_info{namespace="staging", app_kubernetes_io_instance="it", service="router"}', values: "1x99"}
      - {series: 'paceline_links{namespace="staging", app_kubernetes_io_instance="it", side="verifier", state="up"}', values: "1x99"}
    promql_expr_test:
      - {eval_time: 5m, expr: ALERTS}
      - eval_time: 8m
        expr: ALERTS
        exp_samples:
          - labels: 'ALERTS{alertname="PacelineNoVerifier", alertstate="firing", severity="page", namespace="llm", app_kubernetes_io_instance="it"}'
            value: 1
      - eval_time: 90m  # one uninterrupted alert, also once the routers' series have left the rule's window
        expr: count_over_time(ALERTS{alertstate="firing"}[77m30s])
        exp_samples:
          - labels: '{alertname="PacelineNoRouter", alertstate="firing", severity="page", namespace="llm", app_kubernetes_io_instance="it"}'
            value: 78
