"""Record which samples the islands read, and check the records."""
