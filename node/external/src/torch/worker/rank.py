"""What each rank computes: passes over its own samples, and the optimizer for its own share of the parameters."""

import contextlib
import hashlib
import importlib.metadata
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

import adamw
import devices
import fusion
import memory
import start_checks
from calls import DONE, Reply
from image_inputs import ImageInputs
from language_model import DTYPES, LanguageModel, Pass, empty
from prefix_tree import PrefixTree, obstacle
from sharding import local, shard

# All ranks must make the same passes through the layers, so one without samples computes this, with derivatives of zero.
FILLER = {"rows": [[0, 0]], "places": [1], "targets": [0], "temperatures": [1.0], "keys": [None]}


class Rank:
    """Methods that return a `Reply` are calls of rank 0."""

    def __init__(self, device: str) -> None:
        self.device = devices.select(device)
        # The trained model, and the reference if it has weights of its own.
        self.models: list[LanguageModel] = []
        self.slots: list[adamw.Slot] = []
        self.is_offloaded, self.is_stale = False, True
        # The frozen weights in host memory, once they have left the GPU.
        self.frozen: dict[torch.nn.Parameter, torch.Tensor] = {}

    def describe(self) -> dict[str, Any]:
        """All ranks need the same `software`, and each its own `gpu`."""
        code = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.py"))))
        software = {
            "the version of torch": str(torch.__version__),
            **{f"the version of {name}": importlib.metadata.version(name) for name in ("transformers", "peft")},
            "the hash of Starling's trainer": code.hexdigest()[:12],
            "the kind of device": self.device.type,
        }
        gpu = f"GPU-{torch.cuda.get_device_properties(self.device).uuid}" if self.device.type == "cuda" else None
        return {"software": software, "gpu": gpu}

    def create(self, config: dict[str, Any], dtype: str, takes_images: bool) -> Reply:
        """Adds a model without weights."""
        self.models.append(LanguageModel(empty(config, DTYPES[dtype], takes_images), self.device, DTYPES[dtype]))
        self.models[-1].drop_towers()
        return DONE

    def add_adapters(self, layers: list[str], rank: int, alpha: float, dtype: str) -> Reply:
        self.models[0].add_adapters(layers, rank, alpha, DTYPES[dtype])
        return DONE

    def shard(self) -> Reply:
        for model in self.models:
            shard(model, self.device)
        return DONE

    def fill(self, model: int, name: str, dtype: str, payload: torch.Tensor) -> Reply:
        """Sets this rank's share of a parameter, or a whole buffer."""
        values = local(self.models[model].tensor(name))
        values.copy_(payload.view(DTYPES[dtype]).view(values.shape))
        return DONE

    def start(self, published: str, probe: list[int], memory_bytes: int | None) -> Reply:
        """Ends the loading. Returns the memory that passes need, and what a GPU has left for them within `memory_bytes`."""
        self.slots = [adamw.Slot(parameter, DTYPES[published]) for parameter in self.models[0].trained_parameters()]
        for model in self.models:
            model.check_head(probe)
        self.limit(memory_bytes)
        if self.device.type == "cuda":
            start_checks.choose_fusion(self.models[0], probe)
        activations = memory.measure(self.models[0], probe)
        self.clear()
        return {"activations": activations, "free_bytes": self._free_bytes()}, None

    def try_packing(self, flex: bool, probe: list[int]) -> Reply:
        """Returns why samples cannot be packed with FlexAttention or else with SDPA, or nothing if they can."""
        if flex and (why := fusion.obstacle(self.device, self.models[0].dtype)):
            return why, None
        PrefixTree.uses_flex = flex
        why = obstacle(self.models[0].module) or start_checks.packing_difference(self.models[0], probe)
        self.clear()
        self.free_cache()
        return why or (PrefixTree.flex_failure if flex else None), None

    def _free_bytes(self) -> int | None:
        if self.device.type != "cuda":
            return None
        self.free_cache()
        free, total = torch.cuda.mem_get_info()
        allowed = int(torch.cuda.get_per_process_memory_fraction() * total) - torch.cuda.memory_reserved()
        sizes = [slot.master.numel() for slot in self.slots]
        # A tenth for fragmentation, the gradients, the temporary copies of the largest tensor, and what is gathered from other ranks.
        return max(0, min(free, allowed) * 9 // 10 - 4 * (sum(sizes) + max(sizes)) - self.models[0].gathered_bytes())

    def _move(self, device: torch.device) -> None:
        """Frozen weights are copied to host memory only once."""
        if device.type == "cpu":
            trained = {slot.parameter for slot in self.slots}
            for parameter in (p for model in self.models for p in model.module.parameters() if p not in trained):
                if parameter not in self.frozen:
                    self.frozen[parameter] = parameter.data.cpu()
                parameter.data = self.frozen[parameter]
        for model in self.models:
            model.module.to(device)
        for slot in self.slots:
            slot.follow_parameter()

    def _prepare(self) -> None:
        """Brings everything to the device, and the model up to date with its master weights."""
        if self.is_offloaded:
            self._move(self.device)
        if self.is_stale:
            for slot in self.slots:
                slot.publish()
        self.is_offloaded = self.is_stale = False

    def _pass(self, samples: Any, images: Any = None, payload: torch.Tensor | None = None) -> Pass:
        return Pass(self.device, **(samples or FILLER), images=None if payload is None else ImageInputs(payload, **images))

    def logprobs(self, samples: Any, of_reference: bool, age: int, **images: Any) -> Reply:
        self._prepare()
        batch, model = self._pass(samples, **images), self.models[-1 if of_reference else 0]
        if age or (of_reference and self.slots[0].reference is not None):
            with contextlib.ExitStack() as stack:
                for slot in self.slots:
                    stack.enter_context(slot.replaced(slot.former[age - 1] if age else slot.part("reference")))
                return None, model.score(batch)
        if not of_reference or len(self.models) > 1:
            return None, model.score(batch)
        with model.without_adapters():
            return None, model.score(batch)

    def keep(self, versions: int) -> Reply:
        for slot in self.slots:
            slot.keep(versions)
        return DONE

    def forward(self, samples: Any, checkpointing: bool, offloading: bool, **images: Any) -> Reply:
        self._prepare()
        return None, self.models[0].forward(self._pass(samples, **images), checkpointing, offloading)

    def backward(self, payload: torch.Tensor | None = None) -> Reply:
        derivatives = torch.zeros(2) if payload is None else payload.view(torch.float32)
        self.models[0].backward(derivatives.to(self.device).view(-1, 2))
        return DONE

    def clear(self) -> Reply:
        self.models[0].drop_graph()
        for slot in self.slots:
            slot.clear()
        return DONE

    def norm(self) -> Reply:
        return adamw.gradient_norm(self.slots), None

    def stays_finite(self, of_vectors: Sequence[float], of_matrices: Sequence[float]) -> Reply:
        self._prepare()
        return adamw.stays_finite(self.slots, of_vectors, of_matrices), None

    def update(self, of_vectors: Sequence[float], of_matrices: Sequence[float]) -> Reply:
        self._prepare()
        adamw.update(self.slots, of_vectors, of_matrices)
        if self.device.type == "mps":
            # It keeps memory for each shape of a pass that it has seen.
            self.free_cache()
        return DONE

    def read(self, slot: int, part: str, start: int, stop: int, dtype: str) -> Reply:
        """`start` and `stop` count within this rank's share."""
        return None, self.slots[slot].part(part).view(-1)[start:stop].to(DTYPES[dtype])

    def write(self, slot: int, part: str, start: int, stop: int, payload: torch.Tensor) -> Reply:
        if part == "gradient":
            # The update needs it on the device, where no pass of this step may have brought the rest yet.
            self._prepare()
        self.slots[slot].part(part).view(-1)[start:stop].copy_(payload.view(torch.float32))
        self.is_stale |= part != "gradient"
        return DONE

    def offload(self) -> Reply:
        self.clear()
        self.is_offloaded = True
        self._move(torch.device("cpu"))
        self.free_cache()
        return DONE

    def limit(self, memory_bytes: int | None) -> Reply:
        """The allocator would otherwise keep what it has freed, and no other engine on its GPU could use that."""
        self.clear()
        devices.limit(self.device, memory_bytes)
        return DONE

    def free_cache(self) -> None:
        devices.free_cache(self.device)
