"""Extensions of TorchTitan's components."""
