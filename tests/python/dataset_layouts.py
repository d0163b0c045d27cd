"""Layouts of dataset repositories, each with the files that `load_dataset` reads. `comparisons.py` checks that it does."""

import gzip
import json

TWO = "[{config_name: default, data_files: train.jsonl}, {config_name: sft, data_files: train_sft.jsonl}]"
OOD = "[{config_name: full, data_files: [{split: test, path: test.jsonl}, {split: test_ood, path: test_ood.jsonl}]}]"
THREE = "".join(
    f"\n- config_name: {name}\n  data_files:\n  - split: train\n    path: {folder}/train-*"
    for name, folder in [("all", "all"), ("default", "data"), ("extended", "extended")]
)
FOLDERS = "all/train-0.jsonl data/train-0.jsonl data/train-1.jsonl extended/train-0.jsonl"
SHARDS = "data/train-00000-of-00002.jsonl data/train-00001-of-00002-ab12.jsonl data/train_sft-00000-of-00001.jsonl train.jsonl"
# The card's `configs`, the files, the subset, the split, and the positions of the files that are read.
LAYOUTS = [
    (TWO, "train.jsonl train_sft.jsonl", None, "train", [0]),
    (TWO, "train.jsonl train_sft.jsonl", "sft", "train", [1]),
    (OOD, "test.jsonl test_ood.jsonl", None, "test", [0]),
    (OOD, "test.jsonl test_ood.jsonl", "full", "test_ood", [1]),
    (THREE, FOLDERS, None, "train", [1, 2]),
    (THREE, FOLDERS, "default", "train", [1, 2]),
    (THREE, FOLDERS, "extended", "train", [3]),
    ("[{config_name: x, data_files: [{split: hard, path: [b.jsonl, a.jsonl]}]}]", "a.jsonl b.jsonl c.jsonl", None, "hard", [1, 0]),
    ("[{config_name: a, data_dir: a}, {config_name: b, data_dir: b, default: true}]", "a/x.csv b/train.csv b/test.csv", None, "train", [1]),
    ("[{config_name: a, data_dir: v2, data_files: ['*.jsonl']}]", "a.jsonl v2/a.jsonl v2/old/a.jsonl", None, "train", [1]),
    ("[{config_name: a, data_files: 'x/**/*.jsonl'}]", "x/a.jsonl x/y/z/a.jsonl x/.old/a.jsonl y/a.jsonl", None, "train", [0, 1]),
    ("[{config_name: '2024', data_files: './part-[01].jsonl'}]", "part-0.jsonl part-1.jsonl part-2.jsonl", "2024", "train", [0, 1]),
    ("[{config_name: default}]", "train.jsonl test.jsonl", None, "test", [1]),
    (None, "data/dapo-math-17k.jsonl", None, "train", [0]),
    (None, "deepscaler.json dataset_info.json", "default", "train", [0]),
    (None, "math_train.jsonl math_test.jsonl", None, "train", [0]),
    (None, SHARDS, None, "train", [0, 1]),
    (None, SHARDS, None, "train_sft", [2]),
    (None, "train/a.jsonl train/test.jsonl test/a.jsonl train.jsonl", None, "train", [0, 1]),
    (None, "train.jsonl val.jsonl dev.jsonl", None, "validation", [2, 1]),
    (None, "train.jsonl eval.jsonl latest.jsonl", None, "test", [1]),
    (None, "a_train.jsonl train2.jsonl pretrain.jsonl", None, "train", [1, 0]),
    (None, "de/train.jsonl en/train.jsonl en/test.jsonl", None, "train", [0, 1]),
    (None, "a.csv b.csv c.jsonl", None, "train", [0, 1]),
    (None, "train.csv train.jsonl", None, "train", [1]),
    (None, "train.jsonl.gz test.jsonl.gz", None, "train", [0]),
    (None, "a.jsonl .b.jsonl __MACOSX/a.jsonl _c.jsonl", None, "train", [3, 0]),
    (None, "my_training_set/größe#1.jsonl testing/a.jsonl", None, "train", [0]),
]


def content(name):
    if name.endswith(".csv"):
        return f"prompt,kind\n{name},a\n{name},b\n".encode()
    rows = [{"prompt": name, "kind": kind} for kind in "ab"]
    text = json.dumps(rows) if name.endswith(".json") else "".join(json.dumps(row) + "\n" for row in rows)
    return gzip.compress(text.encode()) if name.endswith(".gz") else text.encode()


def cases():
    """The files with their contents, the subset, the split, and the `prompt` of each expected row."""
    for configs, names, subset, split, read in LAYOUTS:
        card = "---\nlicense: mit\n" + (f"configs: {configs}\n" if configs else "") + "---\n# Rows\n"
        files = {"README.md": card.encode(), **{name: content(name) for name in names.split()}}
        yield files, subset, split, [names.split()[at] for at in read for _ in "ab"]
