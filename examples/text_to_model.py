"""Train a small Llama 3 on your own text, and show what it writes.

pip install ".[transformers]"
python text_to_model.py notes.txt
"""

import argparse

from torchtitan_diloco import api

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text, JSONL, CSV or Parquet file, or a folder of them")
parser.add_argument("--steps", type=int, help="by default, up to 800, depending on the length of the text")
args = parser.parse_args()

file = api.init("my_text.toml", text=args.text)
run = api.train(file, {"training.steps": args.steps} if args.steps else {}, reuse=True)
print(run.evaluate())
print("generated:", run.generate("The"))
run.export("model", overwrite=True)
