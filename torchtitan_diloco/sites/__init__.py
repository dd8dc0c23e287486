"""Cluster profiles: one bundled TOML file per site, with project and user overrides."""

from torchtitan_diloco.sites.load import Origin, Profile, load_site, site_here, site_names
from torchtitan_diloco.sites.schema import Folder, Queue, Site

__all__ = ["Folder", "Origin", "Profile", "Queue", "Site", "load_site", "site_here", "site_names"]
