format_version: 1
version: v7
default: assistant
routes:
  assistant:
    model: big
    fallbacks: [small]
    fallback_on: [first_token_timeout]
    first_token_timeout_s: 300
    rules:
      - {name: narrow, model: big, tenants: [ops], labels: [code], tools: true, min_prompt_chars: 1, max_prompt_chars: 9}
      - {name: easy, model: small, fallbacks: [big], classifier: kind, predicts: easy, min_probability: 0.6}
classifiers:
  kind: {weights_file: classifier.json, timeout_s: 300}
