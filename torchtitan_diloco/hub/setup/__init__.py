"""Create and maintain the credentials and configuration of a hub."""
