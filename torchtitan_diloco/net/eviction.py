"""The client of `torchtitan-diloco hub evict`."""

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.http.client import EPOCH
from torchtitan_diloco.net.reports import RemoteRun


class RemoteEviction(RemoteRun):
    """Evicts islands through a hub."""

    role = "operator"

    def evict(self, island: int) -> None:
        """Raises UserError."""
        response = self._send("POST", f"/evict/{island}")
        if EPOCH not in response.headers:
            raise UserError(f"{self._url} is not a hub (HTTP {response.status_code}); give the hub's address")
        if not response.is_success:
            raise UserError(f"{response.json()['error']}; `status` lists the islands")
