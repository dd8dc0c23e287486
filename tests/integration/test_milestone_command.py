"""A real run exports its milestones and calls `milestones.command` on both paths, and a failure only raises an alert."""

import json

import pytest

from tests.helpers.doc_pages import blocks, follow

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("transport", ["hub", "gloo"])
def test_the_guide_exports_each_milestone_once(tmp_path, transport):
    (commands,) = (text for _, text in blocks("guides/evaluation.md") if "--job.name published" in text)
    failing = """--milestones.command '["test", "!", "-e", "{export}/averaged.json"]'"""
    commands = commands.replace("--job.name", f"--transport.kind {transport} {failing} --job.name")
    status = (
        "torchtitan-diloco status outputs/published\n"
        f"torchtitan-diloco publish quickstart.toml --transport.kind {transport} --job.name published "
        """--milestones.interval 10 --milestones.export true --milestones.command '["true"]'\n"""
        "torchtitan-diloco status outputs/published --details"
    )
    output = follow([("bash", f"torchtitan-diloco init\n{commands}\n{status}")], tmp_path)

    (log,) = tmp_path.glob("outputs/published/**/command.log")
    exports = log.with_name("exports")
    assert log.read_text().count("---- the export succeeded") == 3
    assert log.read_text().count("---- step") == 3 + 4
    assert sorted(path.name for path in exports.iterdir()) == ["latest", "step-10", "step-20", "step-30"]
    assert json.loads((exports / "latest/averaged.json").read_text()) == {"steps": [20, 30]}
    assert (exports / "step-10/config.json").exists()
    assert "the mean of the milestones of steps 20, 30" in output.of(" eval ")
    assert "test ended with code 1 at step 30" in " ".join(output.of(" run ").split())
    assert "milestone_command" in output.of(" status ")
    assert "has succeeded for the newest milestone, of step 30" in output.of(" publish ")
    assert "milestone_command" not in output.of(" --details")
