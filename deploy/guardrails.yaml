# An example for router.guardrails_file. docs/guides/guardrails.md describes every field.
version: 2026-12-25
rules:
  - {name: drift, signal: drift, limit: 0.5, window: 5000, action: off, reprobe_s: 300}
  - {name: no-gain, signal: tokens_per_round, limit: 1.2, window: 20}
  - {name: overconfident, signal: calibration, limit: 0.3}
  - {name: poor-at-prose, domain: prose, signal: acceptance, limit: 0.15, action: cap_k, k: 2}
  - {name: failing, signal: error_rate, limit: 0.05, window: 100}
