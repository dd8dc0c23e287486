"""Train with two merge rules, and plot their held-out losses in merge_rules.html.

    python compare_merge_rules.py

One seed at one learning rate does not rank the rules. `torchtitan-diloco sweep` tunes each and repeats it with several seeds.
"""

import argparse

from plotly.graph_objects import Figure

from torchtitan_diloco import api

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=200)
args = parser.parse_args()

file = api.init("merge_rules.toml")
figure = Figure(layout={"xaxis_title": "inner step", "yaxis_title": "held-out loss"})
for rule in ("mean", "rda"):
    overrides = {
        "job.name": rule,  # each run gets its own folder
        "semi_sync.merge.method": rule,
        "training.steps": args.steps,
        "validation.freq": 20,
    }
    losses = api.train(file, overrides, quiet=True).curve("validation")
    figure.add_scatter(x=list(losses), y=list(losses.values()), name=rule)
    print(f"{rule}: held-out loss {losses[args.steps]:.4f}")

figure.write_html("merge_rules.html")
print("Wrote merge_rules.html")
