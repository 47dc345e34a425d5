# Jaeger 2 for trials, used by the chart and the compose file. A request is one trace, which holds all of its tokens,
# so max_traces is low enough for a small pod.
service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines:
    traces: {receivers: [otlp], processors: [batch], exporters: [jaeger_storage_exporter]}
extensions:
  jaeger_storage:
    backends:
      recent: {memory: {max_traces: 5000}}
  jaeger_query:
    storage: {traces: recent}
    http: {endpoint: "0.0.0.0:16686"}
receivers:
  otlp:
    protocols:
      grpc: {endpoint: "0.0.0.0:4317"}
      http: {endpoint: "0.0.0.0:4318"}
processors:
  batch: {}
exporters:
  jaeger_storage_exporter: {trace_storage: recent}
