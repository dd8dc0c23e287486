"""The shipped profiles export only variables that have a source."""

from torchtitan_diloco.slurm.sites.profiles import load_site, site_names


def test_a_profile_with_variables_names_their_source() -> None:
    sites = {name: load_site(name).site for name in site_names()}
    assert [name for name, site in sites.items() if site.env and "`env`" not in " ".join(site.sources)] == []
