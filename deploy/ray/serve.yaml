# Routers on a Ray cluster of yours: serve deploy deploy/ray/serve.yaml
# Each node has paceline[router] installed and these variables set, PACELINE_CLUSTER_TOKEN too.
# Run Ray with RAY_AUTH_MODE=token: whoever reaches its ports can run code otherwise.
proxy_location: Disabled  # replicas serve their clients themselves
applications:
  - name: paceline
    import_path: paceline.router.serve.application:app
    route_prefix: null
    autoscaling_policy: {policy_function: "paceline.router.serve.application:policy"}
    deployments:
      - name: router
        autoscaling_config: {min_replicas: 2, max_replicas: 8}
        user_config:  # any router setting of docs/configuration.md; a change takes effect without a restart
          http_host: ${NODE_IP}
          grpc_host: ${NODE_IP}
          api_keys_file: ${API_KEYS_FILE}
          registry: {redis: "${REDIS_URL}"}
