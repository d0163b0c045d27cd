"""The peer of `starling bench gpu`: vLLM with its own sampler and its defaults, without a server or an adapter.

Arguments: the model's directory, bf16 or f32, and the most tokens of a completion. It prints `ready`, and answers each line, which
lists conversations, with the JSON of their completions' tokens and time.
"""

import json
import os
import sys
import time

# The libraries print on standard output too.
answers = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)
os.environ.update(HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1", DO_NOT_TRACK="1", VLLM_USE_FLASHINFER_SAMPLER="0")
os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ.get("PATH", "")

import torch  # noqa: E402
import vllm  # noqa: E402

path, dtype, max_tokens = sys.argv[1:]
# These let the tests' vLLM run on a CPU.
small = dict(kv_cache_memory_bytes=1 << 28, gpu_memory_utilization=0.05, max_num_batched_tokens=256)
options = {} if torch.cuda.device_count() else dict(small, enforce_eager=True, compilation_config={"custom_ops": ["none"]})
engine = vllm.LLM(path, dtype={"bf16": "bfloat16", "f32": "float32"}[dtype], max_model_len=512, generation_config="vllm", **options)
print("ready", file=answers)
while (line := sys.stdin.readline()).startswith("["):
    begin = time.perf_counter()
    outputs = engine.chat(json.loads(line), vllm.SamplingParams(max_tokens=int(max_tokens), logprobs=0), use_tqdm=False)
    sampled_tokens = sum(len(output.outputs[0].token_ids) for output in outputs)
    print(json.dumps({"sampled_tokens": sampled_tokens, "completions_s": time.perf_counter() - begin}), file=answers)
