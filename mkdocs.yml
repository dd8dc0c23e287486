site_name: torchtitan_diloco
site_dir: build/site
use_directory_urls: false # so that the built site works without a web server
theme:
  name: readthedocs
  highlightjs: false # it loads from the internet
extra_css:
  - site.css
hooks:
  - scripts/mkdocs_hooks.py

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# sites/README.md lists the sites.
not_in_nav: |
  /sites/*.md

extra:
  # Pages that have moved since a release printed their names. scripts/mkdocs_hooks.py writes the redirects.
  redirects:
    chat.md: guides/models.md#fine-tune-on-conversations
    compression.md: guides/outer-step.md#compress-the-deltas
    config.md: reference/config.md
    decoupled.md: guides/decoupled.md
    hub.md: guides/hub.md
    large-models.md: guides/large-models.md
    methods.md: guides/methods.md
    models.md: guides/models.md
    monitoring.md: guides/monitoring.md
    offline.md: guides/slurm.md#install-on-a-cluster
    outer-step.md: guides/outer-step.md
    planning.md: guides/large-models.md#plan-the-run
    quality.md: measurements.md#model-quality
    slurm.md: guides/slurm.md
    spool.md: guides/spool.md
    tuning.md: guides/methods.md#settings-to-start-with

nav:
  - Home: index.md
  - Start:
      - Install and quickstart: repository/README.md
      - Tutorial: guides/tutorial.md
      - A first run on two clusters: guides/first-cluster-run.md
      - Concepts: guides/concepts.md
  - Guides to training:
      - Running: guides/running.md
      - Methods: guides/methods.md
      - Decoupled DiLoCo: guides/decoupled.md
      - Gossip: guides/gossip.md
      - The outer step: guides/outer-step.md
      - Data: guides/data.md
      - Models: guides/models.md
      - Evaluation: guides/evaluation.md
      - From Python: guides/python.md
  - Guides to deployment:
      - HSDP with a Lighthouse: guides/lighthouse.md
      - Hub: guides/hub.md
      - Spool: guides/spool.md
      - Slurm: guides/slurm.md
      - Change a running run: guides/changes.md
      - Large models: guides/large-models.md
  - Guides to operation:
      - Long runs: guides/long-runs.md
      - Monitoring: guides/monitoring.md
      - The guard: guides/guard.md
      - Rollbacks: guides/rollbacks.md
      - Troubleshooting: guides/troubleshooting.md
      - Upgrading: guides/upgrading.md
      - Extending: guides/extending.md
  - Reference:
      - Commands: reference/cli.md
      - Configuration: reference/config.md
      - Supported combinations: reference/support.md
      - Known sites: sites/README.md
      - Runs: reference/running.md
      - Methods: reference/methods.md
      - Decoupled DiLoCo: reference/decoupled.md
      - Gossip: reference/gossip.md
      - The outer step: reference/outer-step.md
      - Data: reference/data.md
      - Models: reference/models.md
      - Evaluation: reference/evaluation.md
      - Python API: reference/python.md
      - Lighthouse: reference/lighthouse.md
      - Hub: reference/hub.md
      - Spool: reference/spool.md
      - Slurm: reference/slurm.md
      - Large models: reference/large-models.md
      - Long runs: reference/long-runs.md
      - Rollbacks: reference/rollbacks.md
      - Monitoring: reference/monitoring.md
      - The guard: reference/guard.md
      - TorchTitan versions: reference/upgrading.md
      - Plug-ins: reference/extending.md
  - Design:
      - Architecture: architecture.md
      - Protocol: protocol.md
      - Measurements: measurements.md
      - Benchmarks: repository/benchmarks/README.md
      - Contributing: repository/CONTRIBUTING.md
      - Changelog: repository/CHANGELOG.md
