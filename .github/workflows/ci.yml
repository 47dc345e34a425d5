name: ci
on: [push, pull_request]
jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo modprobe br_netfilter  # for the Kubernetes node's Services
      - run: bash .ci/run
      - name: Check the protos for breaking changes
        if: github.event_name == 'pull_request'
        run: cd proto && ../.venv/bin/buf breaking --against "../.git#branch=origin/${{ github.base_ref }},subdir=proto"
