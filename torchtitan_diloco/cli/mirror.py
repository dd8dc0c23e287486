"""`torchtitan-diloco mirror`: copy a spool between the hub and a site, with rsync or rclone."""

from collections.abc import Sequence

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.standalone import mirror


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    try:
        return mirror.run(argv)
    except mirror.UsageError as error:
        raise UserError(str(error)) from None
