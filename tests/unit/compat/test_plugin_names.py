"""A plug-in for release 0.1 keeps a name that a built-in method has since taken."""

from torchtitan_diloco.config.traits import MethodTraits, method_traits
from torchtitan_diloco.outer import registry
from torchtitan_diloco.semi_sync import base

PLUGIN = """
from torchtitan_diloco.semi_sync import diloco, register_semi_sync

@register_semi_sync("gossip")
class Mine(diloco.DiLoCo):
    pass
"""


def test_a_plugin_named_gossip_replaces_the_built_in_method(tmp_path, monkeypatch):
    assert method_traits("gossip").gossip
    (tmp_path / "my_gossip.py").write_text(PLUGIN)
    info = tmp_path / "my_gossip-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: my_gossip\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[torchtitan_diloco.semi_sync.method]\ngossip = my_gossip\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(base._METHODS, "entries", dict(base._METHODS.entries))
    monkeypatch.setitem(registry._added, registry.METHOD, set())
    assert method_traits("gossip") == MethodTraits()
    assert base.method_class("gossip").__name__ == "Mine"
