"""Sources that other tools have tokenized: Megatron-LM's, datatrove's and OLMo's files, read without conversion."""
