"""`torchtitan-diloco forward`: let jobs reach the hub through a login node."""

from collections.abc import Sequence

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.standalone import forward


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    try:
        return forward.run(argv)
    except forward.UsageError as error:
        raise UserError(str(error)) from None
