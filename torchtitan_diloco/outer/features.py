"""Amendable settings that some releases lack."""

from collections.abc import Collection, Iterable
from typing import Annotated

from msgspec import Meta, Struct

MARKER = "the feature "


class Requirement(Struct, frozen=True, omit_defaults=True):
    """A feature that a run uses. It carries its version and a plug-in's package, which a reader may be unable to look up."""

    name: Annotated[str, Meta(pattern=r"^[\w.=-]{1,100}\Z")]
    version: Annotated[str, Meta(pattern=r"^[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}\Z")]

    @property
    def marker(self) -> str:
        """A key for comparing settings. Every version prints a key that differs, so it is the message. Never reword it."""
        return f"{MARKER}{self.name}, for which every island needs torchtitan-diloco {self.version} or newer"


def newest_version(features: Iterable[Requirement]) -> str:
    """Return the first version that has all of the features."""
    return max((one.version for one in features), key=lambda text: [*map(int, text.split("."))])


def upgrade_message(features: Collection[Requirement], where: str) -> str:
    """Name the features and the version to install."""
    names = f"feature{'s' * (len(features) > 1)} {', '.join(one.name for one in features)}"
    return (
        f"the run uses the {names}; upgrade torchtitan-diloco to {newest_version(features)} or newer {where}"
    )
