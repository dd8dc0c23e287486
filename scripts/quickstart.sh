#!/usr/bin/env bash
# Make or reuse .venv, install the package if pyproject.toml has changed, and train the quickstart run: two islands of
# one process each on this machine. Arguments go to `torchtitan-diloco run`, for instance --training.steps 50 or --fresh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/venv.sh
install_package .installed . .installed-dev

if ! has_torchft; then
    echo "TorchFT has no wheel for this Python or processor, so the islands sync through the hub instead of a Lighthouse."
    set -- --transport.kind hub "$@"
fi
echo "Training two islands on this machine (1 to 2 minutes). Press Ctrl-C to save and stop; run the same command to resume."
exec .venv/bin/torchtitan-diloco run train_configs/quickstart.toml --islands 2 --ranks 1 "$@"
