"""Networking code that clients and servers share."""
