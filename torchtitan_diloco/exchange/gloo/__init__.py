"""Transport for islands that can connect to each other: Lighthouse, HTTP control plane, gloo data plane."""
