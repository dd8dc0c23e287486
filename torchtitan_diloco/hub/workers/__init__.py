"""Worker processes that hold and merge tensors for a hub."""
