"""Island internals: parameter gather and scatter, rank coordination and lifecycle."""
