"""Short real runs that check an installation on its own devices."""
