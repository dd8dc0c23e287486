site_name: torchtitan_diloco
site_dir: build/site
use_directory_urls: false # sites.md and sites/README.md would share one URL
theme:
  name: readthedocs
  highlightjs: false # it loads from the internet
hooks:
  - scripts/mkdocs_hooks.py

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# sites/README.md lists these.
not_in_nav: |
  /sites/*.md

nav:
  - Home: index.md
  - Getting started:
      - Install and quickstart: repository/README.md
      - Tutorial: tutorial.md
      - Running: running.md
      - Choosing a method: methods.md
      - Migrating from TorchTitan: migrate.md
      - Upgrading: upgrading.md
  - Guides:
      - Models and data:
          - Data: data.md
          - Models: models.md
          - Weights: weights.md
          - Branches: branches.md
          - Model record: model_record.md
          - Chat: chat.md
          - Evaluation: evaluation.md
      - Methods:
          - Decoupled DiLoCo: decoupled.md
          - Elastic data: elastic.md
          - Token budget: budget.md
          - Gossip: gossip.md
          - Merging: merging.md
          - Compression: compression.md
          - Added sites: added_sites.md
          - Tuning: tuning.md
          - Sweeps: sweep.md
      - Clusters:
          - Planning: planning.md
          - Large models: scaling.md
          - GPUs: gpus.md
          - Hub: hub.md
          - Spool: spool.md
          - Slurm: slurm.md
          - Site profiles: sites.md
          - Offline installation: offline.md
          - Preflight: preflight.md
      - Operations:
          - Monitoring: monitoring.md
          - The guard on deltas: guard.md
          - Operating a long run: operating.md
          - Alerts: alerts.md
          - Milestones: milestones.md
          - Merged and lost tokens: tokens.md
          - Rollback: rollback.md
          - Amend: amend.md
          - Fault injection: chaos.md
          - Troubleshooting: troubleshooting.md
  - Reference:
      - Commands: cli.md
      - Configuration: config.md
      - Supported combinations: support.md
      - Versions: versions.md
      - Known sites: sites/README.md
      - Python API: api.md
      - Performance: performance.md
      - Quality: quality.md
      - Benchmarks: repository/benchmarks/README.md
      - Changelog: repository/CHANGELOG.md
  - Design:
      - Architecture: architecture.md
      - Protocol: protocol.md
      - Contributing: repository/CONTRIBUTING.md
