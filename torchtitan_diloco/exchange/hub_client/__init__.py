"""Transports that exchange through a hub, over HTTP or a spool folder."""
