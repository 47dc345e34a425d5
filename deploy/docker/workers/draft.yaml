# The draft workers of compose.yaml. The plan adds their drafter.
target: ${MODEL}
continuation: {redis: "redis://redis:6379"}
host: 0.0.0.0
port: 9000
admin_host: 0.0.0.0
admin_port: 9001
registry: {redis: "redis://redis:6379"}
telemetry: {otlp_endpoint: "http://jaeger:4317"}
