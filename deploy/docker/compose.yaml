# A trial cluster on one machine:
#   export PACELINE_CLUSTER_TOKEN=$(openssl rand -hex 20)
#   export MODEL=HuggingFaceTB/SmolLM2-360M-Instruct  # optional; a gated model also needs HF_TOKEN
#   docker compose --file deploy/docker/compose.yaml up --build --scale verifier=2
# It listens on loopback only and needs no API key. The API is at :8000 and :9000, Jaeger at :16686, Grafana at :3000.
name: paceline

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

x-service: &service
  <<: *confined
  init: true
  tmpfs: [/tmp]
  stop_grace_period: 45s
  depends_on: [redis]
  environment: &environment
    PACELINE_CLUSTER_TOKEN: ${PACELINE_CLUSTER_TOKEN:?expected a secret of 16 characters or more}
    PACELINE_HOME: /models/paceline
    HF_HOME: /models/huggingface

x-worker: &worker
  <<: *service
  environment:
    <<: *environment
    MODEL: ${MODEL:-demo}
    HF_TOKEN: ${HF_TOKEN:-}
  volumes: ["models:/models", "./workers:/etc/paceline:ro"]
  command: [--insecure]  # exposes metrics without a token; RPCs still need the cluster token

services:
  router:
    <<: *service
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: router}
    shm_size: 256m
    ports: ["127.0.0.1:8000:8000", "127.0.0.1:9000:9000"]
    command:
      - --insecure
      - --set=http_host=0.0.0.0
      - --set=grpc_host=0.0.0.0
      - --set=http_allowed_hosts=[router]  # blocks DNS rebinding from browser pages
      - --set=start_timeout_s=3600
      - --set=registry.redis=redis://redis:6379
      - --set=telemetry.otlp_endpoint=http://jaeger:4317
      - --set=telemetry.jaeger_url=http://127.0.0.1:16686

  verifier:
    <<: *worker
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: verifier}
    entrypoint: [sh, /etc/paceline/start.sh, verifier]

  draft:
    <<: *worker
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: draft}
    entrypoint: [sh, /etc/paceline/start.sh, draft]

  redis:
    <<: *confined
    image: valkey/valkey:8.1.3
    user: valkey
    command: [valkey-server, --bind, 0.0.0.0, --protected-mode, "no", --save, "", --maxmemory, 1gb,
      --maxmemory-policy, allkeys-lru, --maxmemory-samples, "64", --lazyfree-lazy-eviction, "yes"]

  jaeger:
    <<: *confined
    image: jaegertracing/jaeger:2.20.0
    command: [--config, /etc/jaeger/config.yaml]
    volumes: ["../jaeger:/etc/jaeger:ro"]
    ports: ["127.0.0.1:16686:16686"]

  prometheus:
    <<: *confined
    image: prom/prometheus:v3.5.0
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro

  grafana:
    image: grafana/grafana:12.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true"}
    volumes: ["../grafana:/var/lib/grafana/dashboards:ro"]
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/paceline.yaml}
      - {source: dashboards, target: /etc/grafana/provisioning/dashboards/paceline.yaml}

volumes:
  models: {}

configs:
  datasources:
    content: |
      apiVersion: 1
      datasources: [{name: Prometheus, type: prometheus, url: "http://prometheus:9090", isDefault: true}]
  dashboards:
    content: |
      apiVersion: 1
      providers: [{name: paceline, options: {path: /var/lib/grafana/dashboards}}]
