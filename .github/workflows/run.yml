name: Install and test

on:
  workflow_call:
    inputs:
      command:
        description: What .ci/run runs after the installation, instead of its own checks
        type: string
        default: ""
      minutes:
        type: number
        required: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the compatibility tests check out the released commits
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.13
            3.15
      - name: Free the disk for several CUDA builds of PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      - name: Lint and test
        # The tests of Slurm and of network namespaces need root. Git then needs the checkout to be root's too.
        run: |
          sudo chown -R root: .
          sudo env "PATH=$PATH" bash .ci/run ${{ inputs.command }}
