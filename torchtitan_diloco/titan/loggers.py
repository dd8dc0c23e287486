"""The container of loggers that `titan.api` offers in place of TorchTitan 0.3's."""

from typing import Any


class Loggers(list[Any]):
    """Passes each call on to several loggers."""

    add_logger = list.append

    def log(self, values: dict[str, Any], step: int) -> None:
        for logger in self:
            logger.log(values, step)

    def close(self) -> None:
        for logger in self:
            logger.close()
