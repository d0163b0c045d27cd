"""smoke.py DIRECTORY [--hang]: trains and exports the embedded model with the installed wheel, on any system.

With --hang it stops in the middle of an episode and waits to be killed. The next run continues that job.
"""

import pathlib
import sys
import time

import starling

NOTE = "été, 夏, 🌞"
directory = pathlib.Path(sys.argv[1])
rows = [{"prompt": [{"role": "user", "content": f"{a}+17"}], "answer": str(a + 17), "note": NOTE} for a in range(11, 60)]
notes = set()


def correct(completions, answer, note, **_):
    if "--hang" in sys.argv:
        (directory / "hangs").touch()
        time.sleep(600)
    notes.update(note)
    return [float(c[0]["content"] == a) for c, a in zip(completions, answer)]


if (directory / "job").exists():
    job = starling.attach((directory / "job").read_text(), reward=correct, data=directory / "data")
else:
    job = starling.train(model="starling-byte", tasks=rows, reward=correct, steps=3, groups_per_step=4, data=directory / "data")
    (directory / "job").write_text(job.id)
assert [step.number for step in job] == [1, 2, 3] and notes == {NOTE}, notes
job.export(directory / "trained")
assert (directory / "trained/model.safetensors").is_file() and not list((directory / "trained").glob(".*"))
assert not list((directory / "data/python-workers").iterdir())
