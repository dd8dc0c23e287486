"""The ranks of a real island share one look at each token file."""

import shutil

import pytest

from harness.file_calls import stats_per_token_file


@pytest.mark.real_processes
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_three_ranks_make_one_call_for_a_token_file_and_one_for_its_index(tmp_path):
    assert stats_per_token_file(tmp_path, 3) == 2
