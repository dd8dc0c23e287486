"""TorchTitan 0.4 behind the interface, models and stored formats of 0.3. Imported only where 0.4 is installed."""
