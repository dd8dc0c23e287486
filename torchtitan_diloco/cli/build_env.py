"""`torchtitan-diloco build-env`: build the Python environment for a cluster without internet access."""

from collections.abc import Sequence

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.standalone import build_env


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    try:
        return build_env.run(argv)
    except build_env.UsageError as error:
        raise UserError(str(error)) from None
