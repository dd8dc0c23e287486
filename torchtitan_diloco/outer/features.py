"""Features that every island, hub and worker of a run must have, because an older version would compute something else.

To add one, add an entry to ``FEATURES``. docs/protocol.md describes how each part of a run is then refused.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer import adaptive, buffers, pace
from torchtitan_diloco.outer.registry import OUTER, SHIPPED, installed


class Feature(NamedTuple):
    """An entry of ``FEATURES``.

    Attributes:
        version: The first release that has the feature.
        is_used: Whether a run uses it, given the settings that islands compare. Those may lack any key. It must
            be false for the runs of earlier releases, which would otherwise resume only with ``island.amend``.
    """

    version: str
    is_used: Callable[[Mapping[str, Any]], bool]


FEATURES: dict[str, Feature] = {
    adaptive.SETTING: Feature("0.4.0", lambda settings: bool(settings.get(adaptive.SETTING))),
    adaptive.FADE_SETTING: Feature(
        "0.7.0", lambda settings: settings.get(adaptive.FADE_SETTING, adaptive.FADE) != adaptive.FADE
    ),
    "semi_sync.apply": Feature("0.5.0", lambda settings: settings.get("semi_sync.apply") == "rebase"),
    pace.SETTING: Feature("0.7.0", lambda settings: bool(settings.get(pace.SETTING))),
    buffers.SETTING: Feature("0.9.0", lambda settings: buffers.AVERAGED_BUFFERS in settings),
}
"""Name -> feature. The name is sent, stored and shown to users, so it never changes. Prefer that of a setting."""

MARKER = "the feature "
"""Prefix of each ``Requirement.marker``."""

_PLUGIN, _PLUGINS_SINCE = f"{OUTER}=", "0.4.0"
"""A plug-in outer optimizer is a feature too, with this prefix and version."""


class Requirement(Struct, frozen=True, omit_defaults=True):
    """A feature that a run uses. It carries its version and a plug-in's package, which a reader may be unable to look up."""

    name: Annotated[str, Meta(pattern=r"^[\w.=-]{1,100}\Z")]
    version: Annotated[str, Meta(pattern=r"^[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}\Z")]
    package: Annotated[str, Meta(pattern=r"^[\w.-]{0,200}\Z")] = ""

    @property
    def plugin(self) -> str:
        """The name of the outer optimizer, if the feature is a plug-in."""
        return self.name.removeprefix(_PLUGIN) if self.name.startswith(_PLUGIN) else ""

    @property
    def marker(self) -> str:
        """A key for comparing settings. Every version prints a key that differs, so it is the message. Never reword it."""
        return f"{MARKER}{self.name}, for which every island needs torchtitan-diloco {self.version} or newer"


class MissingFeature(UserError):
    """The hub or a worker lacks a feature that the run uses."""


class MissingPlugin(MissingFeature):
    """The hub or a worker lacks the run's outer optimizer."""


def installed_plugins() -> list[str]:
    """List the features that this process has beyond ``FEATURES``."""
    return [_PLUGIN + name for name in installed(OUTER)]


def required_by(settings: Mapping[str, Any]) -> list[Requirement]:
    """List the features that a run with these settings uses, by name."""
    used = [Requirement(name, one.version) for name, one in sorted(FEATURES.items()) if one.is_used(settings)]
    if (name := settings.get(OUTER)) and name not in SHIPPED[OUTER]:
        used.append(Requirement(_PLUGIN + name, _PLUGINS_SINCE, installed(OUTER).get(name, "")))
    return used


def newest_version(features: Iterable[Requirement]) -> str:
    """Return the first version that has all of the features."""
    return max((one.version for one in features), key=lambda text: [*map(int, text.split("."))])


def upgrade_message(features: Collection[Requirement], where: str) -> str:
    """Name the features and the version to install."""
    names = f"feature{'s' * (len(features) > 1)} {', '.join(one.name for one in features)}"
    return (
        f"the run uses the {names}; upgrade torchtitan-diloco to {newest_version(features)} or newer {where}"
    )


def require(features: Iterable[Requirement], known: Collection[str], where: str) -> None:
    """Raise MissingFeature unless all features are among the ``known`` ones."""
    missing = [one for one in features if one.name not in known]
    if missing and all(one.plugin for one in missing):
        one = missing[0]
        package = f"the package {one.package}" if one.package else "a package with an entry point for it"
        raise MissingPlugin(
            f'the run uses the outer optimizer "{one.plugin}", a plug-in for torchtitan-diloco {one.version} or newer; '
            f"install {package} {where}"
        )
    if missing:
        raise MissingFeature(upgrade_message(missing, where))


def markers(settings: Mapping[str, Any]) -> dict[str, bool]:
    """Return one more setting for each feature in use, for islands that compare their settings without a hub."""
    return {one.marker: True for one in required_by(settings) if not one.plugin}
