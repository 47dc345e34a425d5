apiVersion: v2
name: paceline
description: Distributed speculative decoding, with pools of draft workers and target verifiers behind routers.
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"  # lifecycle.preStop.sleep
