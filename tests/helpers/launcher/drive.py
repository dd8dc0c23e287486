"""Run the real launcher with the fake trainer in a separate process, which tests can signal or kill."""

import sys
from pathlib import Path

from torchtitan_diloco.cli.run import main
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.run.command import Launch, trainer_arguments
from torchtitan_diloco.workflows.run.folder import DataIdentity
from torchtitan_diloco.workflows.run.launch import Dependencies


def fake_command(launch: Launch) -> list[str]:
    here = Path(__file__).parent
    return [sys.executable, str(here / "fake_torchrun.py"), str(launch.ranks), *trainer_arguments(launch)]


if __name__ == "__main__":
    try:
        sys.exit(
            main(
                sys.argv[1:], Dependencies(command=fake_command, prepare=lambda config, ranks: DataIdentity())
            )
        )
    except UserError as mistake:
        print(mistake, file=sys.stderr)
        sys.exit(2)
