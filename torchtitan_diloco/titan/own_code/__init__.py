"""Keep the user's own config function and classes in an island."""
