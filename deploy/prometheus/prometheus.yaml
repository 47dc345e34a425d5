# Scrapes a local cluster that was started with admin ports:
#   paceline serve --set verifier.admin_port=9101 --set draft.admin_port=9102
global:
  scrape_interval: 10s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: paceline-router
    static_configs: [{targets: ["127.0.0.1:8000"]}]
    # If API keys are enabled, use a key with `admin: true`:
    # authorization: {credentials_file: /etc/paceline/metrics-key}
  - job_name: paceline-verifier
    static_configs: [{targets: ["127.0.0.1:9101"]}]
  - job_name: paceline-draft
    static_configs: [{targets: ["127.0.0.1:9102"]}]
