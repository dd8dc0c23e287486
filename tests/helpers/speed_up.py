"""The corpus of the speed-up benchmark's small model."""

import pytest


@pytest.fixture(scope="module")
def in_corpus_folder(tmp_path_factory):
    from benchmarks.speed_up import arms, workloads
    from benchmarks.study.corpus import GCIDE

    if not GCIDE.exists():
        pytest.skip("needs Debian's dict-gcide")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("speed_up"))
        workloads.prepare_corpus(arms.SMALL)
        yield
