# For compose.yaml. Compose's DNS resolves a service name to all of its replicas.
global:
  scrape_interval: 10s
rule_files: [alerts.yaml]
scrape_configs:
  - {job_name: paceline-router, dns_sd_configs: [{names: [router], type: A, port: 8000}]}
  - {job_name: paceline-verifier, dns_sd_configs: [{names: [verifier], type: A, port: 9001}]}
  - {job_name: paceline-draft, dns_sd_configs: [{names: [draft], type: A, port: 9001}]}
