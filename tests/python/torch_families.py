"""The sampler and the trainer of `--engine torch` in this process, on tiny random models. It needs the engines' Python."""

import collections
import contextlib
import io
import os
import pathlib
import sys
import tempfile
import unittest
import warnings

# As for the node's workers. transformers would otherwise fetch kernels for a GPU.
os.environ.update(HF_HUB_OFFLINE="1", USE_HUB_KERNELS="0")

import safetensors.torch
import tiny_families
import torch
import transformers
from harness import REPOSITORY, acceptance, needs
from tiny_families import VOCAB_SIZE
from torch.utils._python_dispatch import TorchDispatchMode

sys.path.insert(0, str(REPOSITORY / "node/external/src/torch/worker"))

import cache_check
import coordinator
import devices
import group
import rank
import sampler
from calls import Unsupported, as_tensor

HYBRID_AND_OTHERS = ["gemma3_text", "gpt2", "granitemoehybrid", "lfm2", "qwen3_5_text", "qwen3_moe"]
PROBE = [33 + i * i * 7919 % 132 for i in range(1, 25)]
LORA = {"rank": 4, "alpha": 8.0, "targets": ["all-linear"], "matches_fused": True}
torch.set_num_threads(1)
transformers.logging.set_verbosity_error()


def started_sampler(path, device="cpu", dtype="f32"):
    started = sampler.Sampler(device)
    started.load(path, dtype, PROBE, VOCAB_SIZE, None)
    return started


def started_trainer(path, lora, dtype="f32"):
    started = coordinator.Coordinator(group.Group(rank.Rank("cpu")))
    return started, started.load(path, None, dtype, "f32", lora, PROBE, None, False)[0]["trained"]


def random_adapters(trainer, matrices):
    """Gives them to the trainer, and returns them as they would be published."""
    names = [f"base_model.model.{it['names'][0].removesuffix('.weight')}.lora_{factor}.weight" for it in matrices for factor in "AB"]
    factors = {name: 0.05 * torch.randn(piece.shape) for name, (_, piece) in zip(names, trainer.tensors)}
    for index, values in enumerate(factors.values()):
        trainer.write(index, "master", values.flatten().view(torch.uint8))
    return as_tensor(bytearray(safetensors.torch.save(factors)))


def sample(started):
    """Sequences that join, fork and go on after a pause, beyond the sliding windows. Each has its drawn places and log-probabilities."""
    texts, drawn, computed = collections.defaultdict(list), collections.defaultdict(dict), collections.defaultdict(int)

    def compute(slots, edits=()):
        chunks = [{"slot": slot, "tokens": texts[slot][computed[slot] :], "outputs": 1} for slot in slots]
        for slot, row in zip(slots, started.compute(list(edits), chunks)[1].float().cpu().log_softmax(-1)):
            computed[slot] = len(texts[slot])
            texts[slot].append(3 + torch.multinomial(row[3:250].softmax(0), 1).item())
            drawn[slot][computed[slot] - 1] = row[texts[slot][-1]].item()

    torch.manual_seed(1)
    texts.update({slot: torch.randint(3, 250, [length]).tolist() for slot, length in enumerate([29, 3, 9])})
    for slots in [[0, 1]] * 3 + [[0, 1, 2]] * 8:
        compute(slots)
    texts[3], computed[3] = [*texts[2][:-1], 7], computed[2]
    compute([0, 1, 2, 3], [{"Share": {"from": 2, "to": 3, "len": computed[2]}}])
    texts[0] += [9, 8, 7, 6]
    for slots in [[1, 2, 3]] * 2 + [[0, 1, 3]] * 6 + [[1]] * 2:
        compute(slots)
    return [(texts[slot], drawn[slot]) for slot in sorted(texts)]


def one_pass(sequences):
    width = max(len(text) for text, _ in sequences)
    places = [row * width + at for row, (_, drawn) in enumerate(sequences) for at in drawn]
    targets = [text[at + 1] for text, drawn in sequences for at in drawn]
    rows = [text for text, _ in sequences]
    return [{"rows": rows, "places": places, "targets": targets, "temperatures": [1.0] * len(places), "keys": [], "images": {}}]


def step(trainer, sequences):
    """Returns the log-probabilities, and leaves the gradient of their sum."""
    logprobs = trainer.forward(one_pass(sequences), [True], False)[1].view(-1, 3)[:, 0]
    trainer.backward(torch.tensor([1.0, 0.0]).repeat(len(logprobs)).view(torch.uint8))
    return logprobs


def mismatch(sequences, logprobs):
    return (logprobs - torch.tensor([logprob for _, drawn in sequences for logprob in drawn.values()])).abs().max().item()


def gradient_error(trainer, model, sequences):
    """Against plain transformers, on one sequence at a time. The trainer also trains the padding token's embedding."""
    for module in model.modules():
        vars(module).update({"padding_idx": None} if isinstance(module, torch.nn.Embedding) else {})
    for text, drawn in sequences:
        logprobs = model(input_ids=torch.tensor([text]), use_cache=False).logits[0].log_softmax(-1)
        sum(logprobs[at, text[at + 1]] for at in drawn).backward()
    own = trainer.own.models[0].language_parameters().values()
    expected = [model.get_parameter(names[0]).grad for names in own]
    pairs = [(slot.part("gradient"), grad) for slot, grad in zip(trainer.own.slots, expected) if grad is not None]
    return (torch.cat([(a - b).flatten() for a, b in pairs]).norm() / torch.cat([b.flatten() for _, b in pairs]).norm()).item()


@contextlib.contextmanager
def saved(model):
    with tempfile.TemporaryDirectory() as path:
        model.save_pretrained(path)
        yield path


def errors(model):
    """Whether sequences decode together, and the largest mismatch with full weights and with adapters, where the model takes any."""
    with saved(model) as path:
        started = started_sampler(path)
        sequences = sample(started)
        trainer, _ = started_trainer(path, None)
        found = {"full": mismatch(sequences, step(trainer, sequences)), "gradient": gradient_error(trainer, model, sequences)}
        with contextlib.suppress(Unsupported):
            trainer, matrices = started_trainer(path, LORA)
            started.load(path, "f32", PROBE, VOCAB_SIZE, None)
            started.adapt(LORA["alpha"] / LORA["rank"], random_adapters(trainer, matrices))
            sequences = sample(started)
            found["adapters"] = mismatch(sequences, step(trainer, sequences))
        assert started_sampler(path, dtype="bf16").abilities == started.abilities
        return started.abilities[0], found


@needs("engines")
class Families(unittest.TestCase):
    def test_sampled_and_trained_logprobs_agree_and_the_gradient_is_that_of_transformers(self):
        for family in HYBRID_AND_OTHERS:
            with self.subTest(family):
                stacks, found = errors(tiny_families.build(family))
                self.assertEqual((stacks, "adapters" in found), (True, family != "gpt2"))
                self.assertLess(max(found.values()), 1e-4, found)

    def test_a_model_that_is_wrong_in_batches_decodes_alone_and_one_that_is_wrong_with_any_cache_is_refused(self):
        forward = transformers.GPT2Model.forward
        self.addCleanup(setattr, transformers.GPT2Model, "forward", forward)
        with saved(tiny_families.build("gpt2")) as path:
            transformers.GPT2Model.forward = lambda *words, position_ids=None, **more: forward(*words, **more)
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                started = started_sampler(path)
            self.assertIn("decoded one at a time", printed.getvalue())
            sequences = sample(started)
            self.assertLess(mismatch(sequences, step(started_trainer(path, None)[0], sequences)), 1e-4)
            transformers.GPT2Model.forward = lambda *words, cache=None, **more: forward(*words, **more)
            with self.assertRaisesRegex(Unsupported, "must agree, but they differ by"):
                started_sampler(path)

    def test_the_check_is_as_strict_in_bf16(self):
        """Jamba loses its recurrent state in a prompt's second chunk, which moves this model less than rounding does."""
        with saved(tiny_families.build("jamba")) as path, self.assertRaisesRegex(Unsupported, r"they differ by 0\.0"):
            started_sampler(path, dtype="bf16")
        for family in HYBRID_AND_OTHERS:
            with self.subTest(family), saved(tiny_families.build(family)) as path:
                started = started_sampler(path, dtype="bf16")
                sequences = sample(started)
                self.assertTrue(started.abilities[0])
                self.assertLess(mismatch(sequences, step(started_trainer(path, None, "bf16")[0], sequences)), 0.3)

    @acceptance
    def test_every_family_agrees_or_is_refused_with_its_cause(self):
        warnings.simplefilter("ignore")
        outcomes = collections.defaultdict(list)
        for family in tiny_families.FAMILIES:
            try:
                model = tiny_families.build(family)
            except Exception as error:
                outcome, details = "has no tiny model", f"{error!r:.100}"
            else:
                try:
                    with contextlib.redirect_stdout(io.StringIO()):
                        stacks, details = errors(model)
                    is_right = all(error < (1e-2 if name == "gradient" else 1e-3) for name, error in details.items())
                    outcome = "IS WRONG" if not is_right else "agrees" if stacks else "agrees, one sequence at a time"
                except Unsupported as error:
                    outcome, details = "is refused", error
                except Exception as error:
                    outcome, details = "fails with an exception", f"{error!r:.200}"
            outcomes[outcome].append(family)
            print(f"{family} {outcome}: {details}", flush=True)
        print({outcome: len(families) for outcome, families in outcomes.items()})
        self.assertEqual(outcomes["IS WRONG"], [])
        self.assertGreater(len(outcomes["agrees"]), len(tiny_families.FAMILIES) / 2)


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names, self.in_f64 = set(), set()

    def __torch_dispatch__(self, operator, _types, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        self.names.add(operator.name().removeprefix("aten::"))
        if any(getattr(it, "dtype", None) == torch.float64 for it in torch.utils._pytree.tree_leaves(result)):
            self.in_f64.add(operator.name())
        return result


@needs("engines")
class Devices(unittest.TestCase):
    def test_each_operator_of_a_step_has_a_kernel_for_apple_and_intel_and_none_uses_f64(self):
        import torchgen
        import yaml

        used = Operators()
        for family in HYBRID_AND_OTHERS:
            with saved(tiny_families.build(family)) as path:
                started, (trainer, _) = started_sampler(path), started_trainer(path, None if family == "gpt2" else LORA)
                with used:
                    step(trainer, sample(started))
                    trainer.norm()
                    trainer.update(True, **dict.fromkeys(["of_vectors", "of_matrices"], (1, 1, 0.9, 0.99, 1e-3, 1, 1e-8)))
        file = pathlib.Path(torchgen.__file__).with_name("packaged") / "ATen/native/native_functions.yaml"
        entries = {entry["func"].partition("(")[0]: entry for entry in yaml.load(file.read_text(), yaml.CSafeLoader)}

        def has_kernel(name, backend):
            entry = entries[name]
            keys = {key for keys in entry.get("dispatch", ()) for key in keys.split(", ")}
            if "structured_delegate" in entry:
                return backend in keys or has_kernel(entry["structured_delegate"], backend)
            return not keys or backend in keys or any(key.startswith("Composite") for key in keys)

        # Each device has attention kernels of its own, and only this test draws with PyTorch.
        names = {name for name in used.names if name in entries and "attention_for_cpu" not in name and name != "multinomial"}
        self.assertGreater(len(names), 80)
        backends = ["MPS", *(["XPU"] if has_kernel("index_select", "XPU") else [])]
        self.assertEqual([(name, backend) for backend in backends for name in sorted(names) if not has_kernel(name, backend)], [])
        self.assertEqual(used.in_f64, set())

    def test_the_precision_is_measured_unless_it_is_named_and_a_wrong_device_is_noticed(self):
        self.assertRegex(devices.choose("auto", None)["dtype_reason"], "bf16 takes .* times as long as f32")
        self.assertEqual(devices.choose("cpu", "bf16")["dtype"], "bf16")
        self.assertEqual([devices._fault(torch.device("cpu"), dtype) for dtype in devices.TOLERANCES], [None, None])
        self.assertIn("it fails with", devices._fault(torch.device("meta"), torch.float32))

    @acceptance
    def test_on_the_cuda_stub_no_tensor_is_on_the_wrong_device(self):
        """The stub computes no values, so the check at the first load is left out, and the sequences are not drawn."""
        for family in [it for it in HYBRID_AND_OTHERS if it not in ("granitemoehybrid", "qwen3_moe")] + ["llama"]:
            with self.subTest(family), saved(tiny_families.build(family)) as path:
                started = sampler.Sampler("cuda:0")
                started.abilities = True, family == "llama"
                started.load(path, "bf16", PROBE, VOCAB_SIZE, 1 << 30)
                if family != "gpt2":
                    started.adapt(2.0, random_adapters(*started_trainer(path, LORA)))
                with torch.no_grad():
                    self.assertNotIn("they fail", cache_check.difference(started.slots, PROBE, family == "llama") or "")
                started.compute([], [{"slot": slot, "tokens": PROBE[:slot], "outputs": 0} for slot in (5, 9)])
                logits = started.compute([], [{"slot": slot, "tokens": [5], "outputs": 1} for slot in (5, 9)])[1]
                self.assertEqual((logits.device.type, logits.dtype, logits.shape), ("cuda", torch.bfloat16, (2, VOCAB_SIZE)))
