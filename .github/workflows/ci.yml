name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # the full tier, every night
    - cron: "17 4 * * 6" # the release tier, every Saturday
  workflow_dispatch: # both

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ github.event_name }}-${{ github.event.schedule }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    uses: ./.github/workflows/run.yml
    with:
      minutes: 45

  full:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 2 * * *'
    uses: ./.github/workflows/run.yml
    with:
      command: bash scripts/test.sh --full
      minutes: 360

  release:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 4 * * 6'
    strategy:
      fail-fast: false
      matrix:
        script:
          - test.sh --release --shard=1/4
          - test.sh --release --shard=2/4
          - test.sh --release --shard=3/4
          - test.sh --release --shard=4/4
          - test_versions.sh titan0.3
          - test_versions.sh titan0.4
          - test_versions.sh python3.15
    uses: ./.github/workflows/run.yml
    with:
      command: bash scripts/${{ matrix.script }}
      minutes: 360
