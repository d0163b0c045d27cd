"""A causal language model of transformers: log-probabilities and entropies of chosen tokens, and their backward pass."""

import contextlib
import functools
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import accelerate
import torch
import transformers
from torch.utils.checkpoint import checkpoint
from transformers.modeling_layers import GradientCheckpointingLayer

import fusion
import logprobs
import starling_noise
from calls import Unsupported
from image_inputs import ImageInputs, placeholders_only_at
from prefix_tree import PrefixTree

DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}
# The memory for the logits that are computed at a time, with their copies and their gradient.
CHUNK_BYTES = 384 << 20
# Chunks of this size stay in a CPU's cache, and take a third less time.
CPU_CHUNK_LOGITS = 1 << 22
# Names of the layers that choose or weigh experts.
ROUTERS = {"gate", "router", "shared_expert_gate"}
# The layers of families such as Phi-3 that compute several of the usual ones at once.
FUSED_FORMS = {"qkv_proj": ["q_proj", "k_proj", "v_proj"], "gate_up_proj": ["gate_proj", "up_proj"]}

transformers.logging.disable_progress_bar()


class Pass:
    """Samples that are computed together, and the tokens that they predict.

    With a `tree` they are packed into one row. Otherwise each has a row of its own, whose padding follows its tokens, where a
    causal model does not see it, so there is no mask.
    """

    def __init__(
        self,
        device: torch.device,
        rows: list[list[int]],
        places: list[int],
        targets: list[int],
        temperatures: list[float],
        keys: list[int | None],
        tree: dict[str, list[int]] | None = None,
        images: ImageInputs | None = None,
        masks: Sequence[list[int]] = (),
        mask_indexes: Sequence[int | None] = (),
    ) -> None:
        width = max(map(len, rows))
        self.tokens = torch.tensor([row + row[-1:] * (width - len(row)) for row in rows], device=device)
        self.places = torch.tensor(places, device=device)
        self.targets = torch.tensor(targets, device=device)
        self.temperatures = torch.tensor(temperatures, dtype=torch.float32, device=device)
        self.keys, self.images = keys, images
        self.tree = PrefixTree(device, **tree) if tree else None
        # The masks stay in host memory, as a pass may have many.
        self.masks = [torch.tensor(words, dtype=torch.int64).to(torch.int32).view(torch.uint8) for words in masks]
        self.mask_indexes = mask_indexes

    def targets_in(self, chunk: slice, vocab_size: int) -> logprobs.Targets:
        tokens, temperatures = self.targets[chunk], self.temperatures[chunk]
        masked = [(row, self.masks[index]) for row, index in enumerate(self.mask_indexes[chunk]) if index is not None]
        if not masked:
            return logprobs.Targets(tokens, temperatures)
        packed = torch.full((len(tokens), (vocab_size + 7) // 8), 255, dtype=torch.uint8)
        for row, mask in masked:
            # A model may have more or fewer logits than its tokenizer has tokens.
            packed[row] = torch.nn.functional.pad(mask, (0, packed.shape[1] - len(mask)))
        return logprobs.Targets(tokens, temperatures, packed.to(tokens.device))


def targets_of(layer: str, matches_fused: bool = True) -> set[str]:
    """The targets of LoRA that name a linear layer."""
    own = layer.rpartition(".")[2]
    return {own, *FUSED_FORMS.get(own, ())} if matches_fused else {own}


def is_sharded() -> bool:
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def read_config(path: str) -> tuple[dict[str, Any], bool]:
    """A model's configuration without its quantization, and whether it is a 4-bit base."""
    config = json.loads(Path(path, "config.json").read_bytes())
    return config, bool(config.pop("quantization_config", None))


def _auto_class(config: Any, takes_images: bool) -> Any:
    """Some models that take images have no class for text alone."""
    kind = type(config)
    needs_tower = kind not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING and kind in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
    return transformers.AutoModelForImageTextToText if takes_images or needs_tower else transformers.AutoModelForCausalLM


def replace_parameter(module: torch.nn.Module, name: str, values: torch.Tensor) -> None:
    path, _, own = name.rpartition(".")
    setattr(module.get_submodule(path), own, torch.nn.Parameter(values, requires_grad=False))


def load(path: str, device: torch.device, dtype: torch.dtype, takes_images: bool = False) -> Any:
    options = dict(local_files_only=True, trust_remote_code=False)
    try:
        config = transformers.AutoConfig.from_pretrained(path, **options)
        # Of a 4-bit base only the names are loaded here, and `int4.fill` notices what is missing.
        is_int4 = vars(config).pop("quantization_config", None)
        model, found = _auto_class(config, takes_images).from_pretrained(
            path, config=config, dtype=dtype, device_map={"": device}, use_safetensors=True, output_loading_info=True, **options
        )
    except ValueError as error:
        raise Unsupported(f"transformers {transformers.__version__} does not load it: {str(error).splitlines()[0][:300]}") from error
    if found["missing_keys"] and not is_int4:
        raise Unsupported(f"tensor `{min(found['missing_keys'])}`: expected it in the checkpoint, got none")
    if device.type == "meta":
        # Where a checkpoint has a tied matrix twice, as the small Qwen3 do, the loader ties only what it can compare.
        model.tie_weights()
    # Evaluation mode has no dropout, with which the trainer's policy would not be the sampler's.
    return model.eval().requires_grad_(False)


def empty(config: dict[str, Any], dtype: torch.dtype, takes_images: bool = False) -> Any:
    """The model of a `config.json`, with its parameters on the meta device and its buffers computed."""
    parsed = transformers.CONFIG_MAPPING[config["model_type"]].from_dict(config)
    with accelerate.init_empty_weights(include_buffers=False):
        model = _auto_class(parsed, takes_images).from_config(parsed, dtype=dtype, trust_remote_code=False)
    model.tie_weights()
    return model.eval().requires_grad_(False)


class Root(torch.nn.Module):
    """All computation begins here. FSDP gathers the embeddings and the output layer then, and keeps them until `reshard`."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, compute: Callable[[], Any]) -> Any:
        return compute()


class LanguageModel:
    def __init__(self, module: Any, device: torch.device, dtype: torch.dtype) -> None:
        self.module, self.device, self.dtype = module, device, dtype
        self.root = Root(module)
        self.reshard: Callable[[], None] = lambda: None
        self.has_own_head = False
        self.config = self.module.config.get_text_config()
        is_wrapper = self.config is not self.module.config
        parts = [self.module.get_decoder(), self.module.get_output_embeddings()] if is_wrapper else [self.module]
        self.language_modules = {module for part in parts for module in part.modules()}
        self.adapters: list[Any] = []
        self.pending: tuple[Pass, torch.Tensor, torch.Tensor] | None = None
        self.checkpointing = self.offloading = False
        fusion.adopt(sys.modules[type(self.module).__module__])
        self.layers = [m for m in self.module.modules() if m in self.language_modules and isinstance(m, GradientCheckpointingLayer)]
        for layer in self.layers:
            # The switch of transformers works in training mode only.
            layer.forward = functools.partial(self._run_layer, layer.forward)
        for module in self.language_modules:
            # The padding token is often the one that ends a turn, and its embedding trains like any other.
            if isinstance(module, torch.nn.Embedding):
                module.padding_idx = None

    def drop_towers(self) -> None:
        """Frees all but the language model. transformers takes a model's device and type from its first parameter."""
        own = self.language_parameters()
        for name in [name for name, parameter in self.module.named_parameters(remove_duplicate=False) if parameter not in own]:
            replace_parameter(self.module, name, torch.empty(0, dtype=self.dtype, device=self.device))

    @torch.no_grad()
    def check_head(self, probe: list[int]) -> None:
        tokens = torch.tensor([probe], device=self.device)
        # FSDP expects each layer once in a pass.
        expected = self.root(lambda: self.module(input_ids=tokens, use_cache=False).logits)
        self.has_own_head = self.root(lambda: self._finds(expected, tokens))
        self.reshard()
        if not self.has_own_head:
            print("starling warns: the output layer is of an unknown kind, so all logits of a pass are held at once")

    def _run_layer(self, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        forward = fusion.of_layer(forward)
        if self.checkpointing and torch.is_grad_enabled():
            with torch.autograd.graph.save_on_cpu() if self.offloading else contextlib.nullcontext():
                return checkpoint(functools.partial(forward, **kwargs), *args, use_reentrant=False)
        return forward(*args, **kwargs)

    def _head_settings(self) -> list[float | None]:
        """Cohere's factor of the logits, Granite's divisor and Gemma's soft cap."""
        return [getattr(self.config, key, None) for key in ("logit_scale", "logits_scaling", "final_logit_softcapping")]

    def _head(self, hidden: torch.Tensor) -> torch.Tensor:
        logits = self.module.get_output_embeddings()(hidden)
        factor, divisor, cap = self._head_settings()
        if factor:
            logits = logits * factor
        if divisor:
            logits = logits / divisor
        if cap:
            logits = torch.tanh(logits / cap) * cap
        return logits

    def _finds(self, expected: torch.Tensor, tokens: torch.Tensor) -> bool:
        """Whether `_head` gives the model's own logits."""
        try:
            found = self._head(self.module.base_model(input_ids=tokens, use_cache=False).last_hidden_state)
            return found.shape == expected.shape and torch.allclose(found.float(), expected.float(), rtol=1e-5, atol=1e-5)
        except (AttributeError, TypeError, RuntimeError):
            return False

    def _body(self, batch: Pass) -> torch.Tensor:
        """For each token the input of `_head`, or else the model's own logits."""
        arguments = {"input_ids": batch.tokens, "use_cache": False, **(batch.tree.arguments() if batch.tree else {})}
        if batch.images:
            arguments.update(batch.images.arguments(self.module, batch.tokens, self.dtype))
        with placeholders_only_at(batch.images.places if batch.images else [], self.module, batch.tokens):
            if self.has_own_head:
                return self.module.base_model(**arguments).last_hidden_state.flatten(0, 1)
            return self.module(**arguments).logits.flatten(0, 1)

    @contextlib.contextmanager
    def checkpointed(self) -> Iterator[None]:
        self.checkpointing = True
        try:
            yield
        finally:
            self.checkpointing = False

    def states(self, batch: Pass) -> torch.Tensor:
        """Those of `_body` for the tokens that predict a target."""
        return self.root(lambda: self._body(batch)[batch.places])

    def chunk_rows(self) -> int:
        """The most rows of logits that fit into `CHUNK_BYTES`."""
        # Besides the logits and their gradient, the scales and the cap of `_head` keep up to three copies.
        copies = 5 if any(self._head_settings()) else 2
        logit_bytes = copies * self.dtype.itemsize + (0 if fusion.is_on() else logprobs.UNFUSED_BYTES)
        return max(1, CHUNK_BYTES // (logit_bytes * self.config.vocab_size))

    def _chunks(self, batch: Pass) -> list[slice]:
        rows = self.chunk_rows()
        # A trained output layer would add up its whole gradient for each chunk.
        if self.device.type == "cpu" and self.adapters:
            rows = min(rows, max(64, CPU_CHUNK_LOGITS // self.config.vocab_size))
        return [slice(start, start + rows) for start in range(0, len(batch.targets), rows)]

    def _logits(self, states: torch.Tensor) -> torch.Tensor:
        return self._head(states) if self.has_own_head else states

    @torch.no_grad()
    def _scores(self, batch: Pass, states: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The `logprobs.scores` of all targets, and the node's rows: log-probability, entropy, and the margin of a checked token."""
        parts, margins = [], torch.zeros(len(batch.targets), 1, device=self.device)
        for chunk in self._chunks(batch):
            logits = self._logits(states[chunk])
            targets = batch.targets_in(chunk, logits.shape[1])
            parts.append(fusion.of_function(logprobs.scores)(logits, targets))
            if checked := [(row, key) for row, key in enumerate(batch.keys[chunk]) if key is not None]:
                for some in torch.tensor(checked, device=self.device).split(starling_noise.chunk_rows(logits)):
                    rows, keys = some.unbind(1)
                    own = logprobs.tempered(logits[rows], targets.of_rows(rows)).sub_(parts[-1][rows, 2:])
                    margins[chunk][rows, 0] = starling_noise.margins(own, keys.contiguous(), targets.tokens[rows])
                    del own
            # Otherwise two chunks would exist while the next one is computed.
            del logits
        found = torch.cat(parts)
        return found, torch.cat([found[:, :2], margins], 1)

    @torch.no_grad()
    def score(self, batch: Pass) -> torch.Tensor:
        _, rows = self._scores(batch, self.states(batch))
        self.reshard()
        return rows

    def forward(self, batch: Pass, checkpointing: bool, offloading: bool) -> torch.Tensor:
        """As `score`, and keeps the graph up to the output layer for `backward`."""
        self.pending, self.checkpointing, self.offloading = None, checkpointing, offloading
        states = self.states(batch)
        found, rows = self._scores(batch, states)
        self.pending = batch, states, found
        return rows

    def drop_graph(self) -> None:
        self.pending = None
        self.reshard()

    def backward(self, derivatives: torch.Tensor) -> None:
        """Computes the logits again, so that only those of one chunk exist at a time."""
        assert self.pending is not None
        (batch, states, found), self.pending = self.pending, None
        by_states = []
        for chunk in self._chunks(batch):
            part = states[chunk].detach().requires_grad_()
            logits = self._logits(part)
            targets = batch.targets_in(chunk, logits.shape[1])
            logits.backward(fusion.of_function(logprobs.gradient)(logits.detach(), targets, found[chunk], derivatives[chunk]))
            by_states.append(part.grad)
            del logits
        states.backward(torch.cat(by_states))

    def gathered_bytes(self) -> int:
        """What a rank holds in a pass beyond its share: the root and two layers, with FSDP's buffers and their gradients."""
        if not is_sharded():
            return 0

        def count(parameters: Iterable[torch.nn.Parameter]) -> int:
            return sum(p.numel() * (3 * p.element_size() + 4 if p.requires_grad else 2 * p.element_size()) for p in parameters)

        layers = [count(layer.parameters()) for layer in self.layers]
        return count(self.language_parameters()) - sum(layers) + 2 * max(layers)

    def tensor(self, name: str) -> torch.Tensor:
        """The parameter or buffer that had this name before adapters were added."""
        path, _, own = name.rpartition(".")
        module = self.module.get_submodule(path)
        return getattr(getattr(module, "base_layer", module), own)

    def stored_buffers(self) -> list[str]:
        """The buffers of the language model that a checkpoint may have, such as Gemma's factors of layers."""
        saved = self.module.state_dict().keys()
        names = (name for name, _ in self.module.named_buffers(remove_duplicate=False) if name in saved)
        return [name for name in names if self.module.get_submodule(name.rpartition(".")[0]) in self.language_modules]

    def trained_parameters(self) -> list[torch.nn.Parameter]:
        """`A` and `B` of each adapter, or else all parameters of the language model."""
        factors = [factor["default"].weight for layer in self.adapters for factor in (layer.lora_A, layer.lora_B)]
        return factors or list(self.language_parameters())

    def language_parameters(self) -> dict[torch.nn.Parameter, list[str]]:
        """Each parameter of the language model with its names, of which a tied one has several."""
        own = {parameter for module in self.language_modules for parameter in module.parameters(recurse=False)}
        found: dict[torch.nn.Parameter, list[str]] = {}
        for name, parameter in self.module.named_parameters(remove_duplicate=False):
            if parameter in own:
                found.setdefault(parameter, []).append(name)
        return found

    def linear_layers(self, targets: Sequence[str], matches_fused: bool) -> list[str]:
        """The linear layers of the language model that `targets` name, never the output layer or a router."""
        candidates = self.language_modules - {self.module.get_output_embeddings()}
        names = [name for name, module in self.module.named_modules() if module in candidates and isinstance(module, torch.nn.Linear)]
        names = [name for name in names if ROUTERS.isdisjoint(name.split(".")) and not self._is_read_by_kernel(name)]
        return [name for name in names if "all-linear" in targets or not targets_of(name, matches_fused).isdisjoint(targets)]

    def _is_read_by_kernel(self, layer: str) -> bool:
        """Mamba's fused kernel reads the matrix of `out_proj` itself, so PEFT refuses to adapt it."""
        parent, _, own = layer.rpartition(".")
        return own == "out_proj" and type(self.module.get_submodule(parent)).__name__.endswith("Mixer")

    def add_adapters(self, layers: list[str], rank: int, alpha: float, dtype: torch.dtype) -> None:
        # The import takes a second, which training all weights need not wait for.
        from peft import LoraConfig, inject_adapter_in_model

        inject_adapter_in_model(LoraConfig(r=rank, lora_alpha=alpha, target_modules=layers), self.module)
        self.module.eval().requires_grad_(False)
        self.adapters = [self.module.get_submodule(name) for name in layers]
        for layer in self.adapters:
            layer.lora_A.to(dtype)
            layer.lora_B.to(dtype)
            self.language_modules.update(layer.modules())

    @contextlib.contextmanager
    def without_adapters(self) -> Iterator[None]:
        for layer in self.adapters:
            layer.enable_adapters(False)
        try:
            yield
        finally:
            for layer in self.adapters:
                layer.enable_adapters(True)
