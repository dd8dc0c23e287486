"""The child process of `calls.call`: ``python -m torchtitan_diloco.api.worker TASK FOLDER CALLER_PID``."""

import json
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torchtitan_diloco.cli.stdio import best_effort_output, escape_unencodable_output
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import EXIT_DONE, Resumable, UserError
from torchtitan_diloco.util.process import die_with_parent
from torchtitan_diloco.workflows.run.signals import stop_requests


def train(file: str, settings: list[str], flags: list[str], reuse: bool) -> dict[str, Any]:
    stop_requests()
    from torchtitan_diloco.api.repeats import is_trained
    from torchtitan_diloco.cli.run import main

    folder = run_folder(load_config(file, settings).config).absolute()
    argv = [file, *flags, *settings]
    if reuse and is_trained(folder, argv):
        print(f"{folder} holds this run already, so it is not trained again")  # noqa: T201
        return {"folder": str(folder), "code": EXIT_DONE}
    return {"folder": str(folder), "code": main(argv)}


def prepare(file: str, settings: list[str], island: int | None, jobs: int | None) -> dict[str, str]:
    from torchtitan_diloco.cli.data import Prepare

    return Prepare(island=island, jobs=jobs).prepare_site(Path(file), settings)


def branch(flags: list[str]) -> None:
    from torchtitan_diloco.cli.branch import main

    main(flags)


def evaluate(flags: list[str]) -> dict[str, Any]:
    from torchtitan_diloco.cli.eval import PARSER, measure

    options, _ = PARSER.parse(flags)
    checkpoint, total, sources = measure(options)
    return {
        "step": checkpoint.step,
        "total": total,
        "sources": sources,
        "averaged_steps": checkpoint.averaged_steps,
    }


def export(flags: list[str]) -> dict[str, str]:
    from torchtitan_diloco.api.repeats import model_inputs
    from torchtitan_diloco.cli.export import PARSER, write_export

    options, _ = PARSER.parse(flags)
    return model_inputs(write_export(options))


def generate(flags: list[str], prompt: str) -> str:
    from torchtitan_diloco.cli import generate as command

    options, _ = command.PARSER.parse([*flags, "--prompt=-"])
    options.prompt = prompt  # any text, even one that looks like an option
    return command.generate(options)


TASKS: dict[str, Callable[..., Any]] = {
    "prepare": prepare,
    "train": train,
    "branch": branch,
    "evaluate": evaluate,
    "export": export,
    "generate": generate,
}


def serve(task: str, folder: Path, caller: int) -> None:
    """Run a task with the arguments in ``folder``, and write the reply there. A crash leaves no reply."""
    # If a notebook's kernel dies, the islands still save and exit.
    die_with_parent(signal.SIGTERM, parent=caller)
    escape_unencodable_output()
    arguments = json.loads((folder / "arguments.json").read_bytes())
    try:
        with best_effort_output():
            reply = {"result": TASKS[task](**arguments)}
    except (UserError, Resumable) as error:
        reply = {"error": str(error), "resumable": isinstance(error, Resumable)}
    except SystemExit:  # the argument parser has printed what is wrong
        reply = {"error": "", "resumable": False}
    except KeyboardInterrupt:
        reply = {"error": f"{task} was stopped; call it again", "resumable": True}
    (folder / "reply.json").write_text(json.dumps(reply))


if __name__ == "__main__":
    serve(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
