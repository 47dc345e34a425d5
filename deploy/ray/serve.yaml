# Runs routers on an existing Ray cluster: serve deploy deploy/ray/serve.yaml
# Each node needs paceline[router], PACELINE_CLUSTER_TOKEN and the environment variables used below.
# Run Ray with RAY_AUTH_MODE=token. Otherwise anyone who can reach its ports can run code.
proxy_location: Disabled  # replicas serve clients directly
applications:
  - name: paceline
    import_path: paceline.router.serve.application:app
    route_prefix: null
    autoscaling_policy: {policy_function: "paceline.router.serve.application:policy"}
    deployments:
      - name: router
        autoscaling_config: {min_replicas: 2, max_replicas: 8}
        user_config:  # any router setting; a change takes effect without a restart
          http_host: ${NODE_IP}
          grpc_host: ${NODE_IP}
          api_keys_file: ${API_KEYS_FILE}
          state_redis: ${STATE_REDIS_URL}
          registry: {redis: "${REDIS_URL}"}
