"""Tables as pandas, polars, R and `datasets` save them. `make acceptance ONLY=frameworks` installs the libraries."""

import shutil
import subprocess
from unittest import mock

import datasets
import pandas
import polars
from harness import acceptance, starling
from small_jobs import NODE, Case
from starling import _rows

ROWS = [{"Prompt": f"{number}+1", "answer": f"is {number + 1}"} for number in range(12)]
CHATS = [{**row, "Prompt": [{"role": "user", "content": row["Prompt"]}]} for row in ROWS]


@acceptance
class DataFrames(Case):
    def seen(self, tasks):
        """The prompts' tokens and the unused columns, or the refusal."""
        try:
            (shown,) = starling.preview(model="starling-byte", tasks=tasks, reward=len, rows=100, **NODE).sets
        except starling.Error as error:
            return str(error)
        return sorted(str(row["sequences"]) for row in shown["first_rows"]), shown["unused_columns"]

    def check(self, rows, refused):
        expected, frame = self.seen(rows), pandas.DataFrame(rows)
        self.assertEqual((len(expected[0]), expected[1]), (12, ["answer"]))
        self.out.mkdir()
        for order, own in {"plain": frame, "shuffled": frame.sample(frac=1, random_state=1)}.items():
            of_polars, dataset = polars.DataFrame(own.to_dict("records")), datasets.Dataset.from_list(own.to_dict("records"))
            writers = {"pandas.csv": own.to_csv, "pandas.json": own.to_json, "pandas.parquet": own.to_parquet}
            writers |= {"polars.json": of_polars.write_json, "polars.jsonl": of_polars.write_ndjson}
            writers |= {"polars.parquet": of_polars.write_parquet, **({"polars.csv": of_polars.write_csv} if rows is ROWS else {})}
            writers |= {"datasets.csv": dataset.to_csv, "datasets.json": dataset.to_json, "datasets.parquet": dataset.to_parquet}
            for name, write in writers.items():
                with self.subTest(order=order, file=name):
                    write(path := self.out / f"{order}-{name}")
                    if name in refused:
                        self.assertIn('orient="records"', self.seen(path))
                    else:
                        self.assertEqual(self.seen(path), expected)
            self.assertEqual([self.seen(it) for it in (own, of_polars, dataset)], [expected] * 3)

    def test_texts(self):
        self.check(ROWS, refused=["pandas.json"])

    def test_conversations(self):
        self.check(CHATS, refused=["pandas.json", "pandas.csv", "datasets.csv"])

    def test_a_dataset_is_read_in_batches_with_the_same_rows(self):
        whole = datasets.Dataset.from_list([{**CHATS[0], "number": number or None} for number in range(600)])
        for dataset in (whole, whole.shuffle(seed=1), whole.select([]), whole.with_format(columns=["number"])):
            expected = list(dataset)
            with mock.patch.object(datasets.Dataset, "__iter__", None):
                self.assertEqual(list(_rows.iterable(dataset)), expected)
        transformed = whole.with_transform(lambda batch: {"size": [len(batch["number"])] * len(batch["number"])})
        self.assertEqual(list(_rows.iterable(transformed)), list(transformed))

    def test_r(self):
        self.out.mkdir()
        script = """
            rows <- data.frame(Prompt = paste0(0:11, "+1"), answer = paste("is", 1:12))
            write.csv(rows, "plain.csv"); write.csv(rows[sample(12), ], "shuffled.csv"); write.csv2(rows[sample(12), ], "semicolons.csv")
        """
        subprocess.run([shutil.which("Rscript") or self.fail("Rscript is missing"), "-e", script], cwd=self.out, check=True)
        self.assertEqual([self.seen(path) for path in self.out.iterdir()], [self.seen(ROWS)] * 3)
