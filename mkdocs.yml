site_name: torchtitan_diloco
site_dir: build/site
use_directory_urls: false # so that the built site works without a web server
# The site makes no request to another host. A Mermaid diagram or a `repo_url` would add one.
theme:
  name: material
  font: false # the theme's fonts load from the internet
  palette:
    primary: blue grey
  features:
    - content.code.copy
    - navigation.footer
    - search.highlight
    - toc.follow
plugins:
  - search
  - offline
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
extra_css:
  - site.css
hooks:
  - scripts/mkdocs_hooks.py

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# sites/README.md lists the sites. scripts/mkdocs_hooks.py adds the linked files of the repository.
not_in_nav: |
  /sites/*.md
  /repository/

extra:
  generator: false
  # Without a script of this name, the offline plug-in loads one from the internet.
  polyfills:
    - iframe-worker.js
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
    reference/decoupled.md: guides/decoupled.md
    reference/evaluation.md: guides/evaluation.md
    reference/extending.md: guides/extending.md
    reference/gossip.md: guides/gossip.md
    reference/hub.md: guides/hub.md
    reference/methods.md: guides/methods.md
    reference/rollbacks.md: guides/rollbacks.md
    reference/spool.md: guides/spool.md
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
      - Your own code: guides/own-code.md
      - Evaluation: guides/evaluation.md
      - From Python: guides/python.md
  - Guides to deployment:
      - HSDP with a Lighthouse: guides/lighthouse.md
      - Hub: guides/hub.md
      - Spool: guides/spool.md
      - Access: guides/access.md
      - Slurm: guides/slurm.md
      - Spot instances: guides/spot.md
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
      - Recipes and run files: reference/running.md
      - Outer step formulas and codecs: reference/outer-step.md
      - Data formats and sample order: reference/data.md
      - Weights and chat templates: reference/models.md
      - What an island changes in your code: reference/own-code.md
      - Python API: reference/python.md
      - Entry point and Lighthouse ports: reference/lighthouse.md
      - Preflight and job chains: reference/slurm.md
      - Selftest and plan: reference/large-models.md
      - Milestones, budgets and branches: reference/long-runs.md
      - Status fields and alerts: reference/monitoring.md
      - The guard's checks: reference/guard.md
      - TorchTitan versions: reference/upgrading.md
  - Design:
      - Architecture: architecture.md
      - Protocol: protocol.md
      - Measurements: measurements.md
      - Benchmarks: repository/benchmarks/README.md
      - Further figures: repository/benchmarks/figures.md
      - Benchmarks of model quality: repository/benchmarks/speed_up/README.md
      - Contributing: repository/CONTRIBUTING.md
      - Security: repository/SECURITY.md
      - Changelog: repository/CHANGELOG.md
