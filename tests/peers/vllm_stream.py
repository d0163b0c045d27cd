"""The CPU time that vLLM's API server takes for a streamed token, with its own code and without HTTP or a model.

Run it with the Python of `scripts/engine_cpu.sh`. Each figure is the least of five runs, in which the cases alternate.
"""

import asyncio
import gc
import time
import types

import numpy
from vllm.entrypoints.scale_out.token_in_token_out.protocol import GenerateRequest
from vllm.entrypoints.scale_out.token_in_token_out.serving import ServingTokens
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.v1.engine import EngineCoreOutput, EngineCoreRequest, FinishReason
from vllm.v1.engine.output_processor import OutputProcessor, RequestOutputCollector
from vllm.v1.outputs import LogprobsLists

COMPLETIONS, TOKENS, RUNS = 128, 256, 5
TOKEN, PROMPT = 500, [1, 2]
# The tokens of an event, and the columns beside the token's own, as `launch.rs` and `draw.rs` of `node/external` ask for them.
CASES = {"release 0.6.0": (8, 4), "at temperature 1": (16, 0), "at another temperature, or with a grammar": (16, 4)}


async def outputs_of(queue):
    while not (output := queue.get_nowait() or await queue.get()).finished:
        yield output
    yield output


async def stream(processor, name, params):
    unused = dict.fromkeys(["mm_features", "pooling_params", "lora_request", "cache_salt", "data_parallel_rank"])
    request = EngineCoreRequest(
        request_id=name, external_req_id=name, prompt_token_ids=PROMPT, sampling_params=params, arrival_time=0, **unused
    )
    queue = RequestOutputCollector(params.output_kind, name)
    processor.add_request(request, None, None, 0, queue)
    route = ServingTokens.__new__(ServingTokens)
    route.return_tokens_as_token_ids = route.enable_force_include_usage = route.enable_prompt_tokens_details = False
    body = GenerateRequest(token_ids=PROMPT, sampling_params=params, stream=True)
    events = route.serve_tokens_stream_generator(body, outputs_of(queue), name, "model", types.SimpleNamespace())
    return sum([event.count('"top_logprobs"') async for event in events])


async def microseconds_per_token(interval, columns):
    processor, names = OutputProcessor(None, collect_stats=False), [str(number) for number in range(COMPLETIONS)]
    params = SamplingParams(
        max_tokens=TOKENS, logprobs=columns, detokenize=False, stream_interval=interval, output_kind=RequestOutputKind.DELTA
    )
    streams = asyncio.gather(*(stream(processor, name, params) for name in names))
    ids = numpy.tile([TOKEN, *range(columns)], (COMPLETIONS, 1))
    logprobs = LogprobsLists(ids, numpy.full(ids.shape, -33.3, "float32"), numpy.ones(COMPLETIONS, int), list(range(COMPLETIONS + 1)))
    await asyncio.sleep(0)
    begin = time.process_time()
    for end in [None] * (TOKENS - 1) + [FinishReason.LENGTH]:
        processor.process_outputs([EngineCoreOutput(name, [TOKEN], finish_reason=end) for name in names], packed_logprobs=logprobs)
        await asyncio.sleep(0)
    assert await streams == [TOKENS] * COMPLETIONS
    return 1e6 * (time.process_time() - begin) / (COMPLETIONS * TOKENS)


if __name__ == "__main__":
    # vLLM does the same when it has started.
    gc.freeze()
    runs = [[asyncio.run(microseconds_per_token(*case)) for case in CASES.values()] for _ in range(RUNS)]
    times = [min(of_case) for of_case in zip(*runs)]
    for name, took in zip(CASES, times):
        print(f"{name}: {took:.1f} µs a token, {took / times[0]:.2f} of the first")
