# Values for the prometheus-adapter chart. They publish the per-pod metrics that `scaling.owner: hpa` reads.
rules:
  custom:
    - seriesQuery: '{__name__=~"paceline_sessions|paceline_requests_running",namespace!="",pod!=""}'
      resources:
        overrides:
          namespace: {resource: namespace}
          pod: {resource: pod}
      metricsQuery: sum by (<<.GroupBy>>) (<<.Series>>{<<.LabelMatchers>>})
