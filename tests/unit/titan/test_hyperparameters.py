"""A resumed optimizer keeps its configured hyperparameters."""

import torch

from torchtitan_diloco.titan.checkpoint.optimizer_state import keep_hyperparameters


def test_a_change_is_listed_once_for_all_parameter_groups():
    def optimizer(lr):
        return torch.optim.SGD([{"params": [torch.zeros(1)], "initial_lr": lr} for _ in range(2)], lr=lr)

    resumed = optimizer(0.3)
    changes = keep_hyperparameters([resumed])
    assert changes == []
    resumed.load_state_dict(optimizer(0.003).state_dict())
    assert changes == ["lr changes from 0.003 in the checkpoint to the configured 0.3"]
    assert [group["initial_lr"] for group in resumed.param_groups] == [0.3, 0.3]
