"""An island that has nothing but disabled sources reads them, and says so."""

from torchtitan_diloco.data.reading import streams


def test_only_disabled_sources_draw_one_warning(caplog):
    streams._warn_of_zero_weights.cache_clear()
    assert streams.shares_of({"a": 0.0, "b": 2.0}) == {"a": 0.0, "b": 1.0} and not caplog.records
    assert streams.shares_of({"a": 0.0}) == streams.shares_of({"a": 0.0}) == {"a": 1.0}
    assert caplog.text.count("only of sources with weight 0") == 1
