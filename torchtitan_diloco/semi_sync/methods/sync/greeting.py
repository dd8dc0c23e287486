"""The first message of a new group, which tells the islands' releases. Only islands of one protocol exchange records.

A quorum cannot leave an island out, so one of another release holds up the others until it goes.
"""

import json
from collections.abc import Iterable

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.semi_sync.methods.sync.election import Record

RELEASE = "torchtitan-diloco"
"""Every release finds the others' protocol and version under this key of the greeting's settings."""


def greeting(record: Record, *, is_training: bool) -> bytes:
    """Return the island's greeting. A release without a protocol number takes it for a record.

    That release exits if it finds a setting that differs, which only an island that ``is_training`` may bring about.
    Any other adds a field, which makes that release print the field's name and try again.
    """
    advice = f"upgrade the islands of 0.9.0 or older to {__version__}"
    message = record.to_json()
    del message["defaults"]
    release = {"protocol": PROTOCOL, "version": __version__, "advice": advice}
    message["settings"] = {**record.settings, RELEASE: release}
    if not is_training:
        message[advice] = True
    return json.dumps(message).encode()


def mismatch_in(greetings: Iterable[bytes], island: int) -> OtherRelease | None:
    """Return the error for ``island`` if another has a different protocol. Raises ValueError or KeyError."""
    for message in map(json.loads, greetings):
        release = message["settings"].get(RELEASE, {"protocol": UNNUMBERED, "version": ""})
        if release["protocol"] != PROTOCOL:
            there = f"island {message['island']}"
            return other_release(
                release["protocol"], release["version"], here=f"island {island}", there=there
            )
    return None
