"""The corpus of the speed-up benchmark's small model."""

import pytest


@pytest.fixture(scope="module")
def in_corpus_folder(tmp_path_factory):
    from benchmarks.speed_up import arms, corpus

    if not (corpus.DICTIONARIES / "gcide.dict.dz").exists():
        pytest.skip("needs Debian's dict-gcide")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("speed_up"))
        corpus.prepare_corpus(arms.SMALL)
        yield
