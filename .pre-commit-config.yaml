# Runs from the clone's own .venv (`make install`), so hooks and CI cannot disagree.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: .venv/bin/ruff check
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check
        language: system
        types: [python]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        pass_filenames: false
        types: [python]
      - id: boundaries
        name: import-linter
        entry: .venv/bin/lint-imports
        language: system
        pass_filenames: false
        types: [python]
      - id: pages
        name: generated pages
        entry: .venv/bin/python -m tools.docs.generated --check
        language: system
        pass_filenames: false
        files: ^(docs/|bench/results/|services/paceline/common/config/)
      - id: protos
        name: protos
        entry: bash -c '(cd proto && ../.venv/bin/buf lint) && .venv/bin/python -m tools.stubs --check'
        language: system
        pass_filenames: false
        files: ^(proto|services/paceline/v1|clients/python/paceline_client/_proto)/
