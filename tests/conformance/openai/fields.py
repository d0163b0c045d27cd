"""Every field of OpenAI's APIs that the package knows, against the tables of docs/reference/compatibility.md."""

import openai
from harness import BASE_URL, KEY, MODEL, QUESTION, SYSTEM, check, check_fields, main
from openai import OpenAI
from openai.types.chat.completion_create_params import CompletionCreateParamsNonStreaming as ChatFields
from openai.types.completion_create_params import CompletionCreateParamsNonStreaming as CompletionFields
from openai.types.responses.response_create_params import ResponseCreateParamsNonStreaming as ResponseFields

client = OpenAI(base_url=BASE_URL, api_key=KEY)
MESSAGES = [{"role": "user", "content": QUESTION}]
WEATHER = {"name": "weather", "parameters": {"type": "object", "properties": {"warm": {"type": "boolean"}}}}
TOOLS = [{"type": "function", "function": WEATHER}]
RESPONSE_TOOLS = [{"type": "function", "strict": False, **WEATHER}]

# What several of the APIs have.
COMMON = [
    dict(model=MODEL),
    dict(stream=True),
    dict(stream=True, stream_options={"include_obfuscation": False}),
    dict(temperature=0.5),
    dict(top_p=0.5),
    dict(user="somebody"),
]
SAMPLING = [
    dict(frequency_penalty=0.5),
    dict(logit_bias={"100": 5}),
    dict(max_tokens=1),
    dict(n=2),
    dict(presence_penalty=0.5),
    dict(seed=3),
    dict(stop=["Paris"]),
]
SERVICE = [
    dict(metadata={"run": "1"}),
    dict(moderation={"model": "omni-moderation-latest"}),
    dict(parallel_tool_calls=False),
    dict(prompt_cache_key="key"),
    dict(prompt_cache_options={"mode": "explicit"}),
    dict(prompt_cache_retention="24h"),
    dict(safety_identifier="somebody"),
    dict(service_tier="priority"),
]
CHAT = [
    *COMMON,
    *SAMPLING,
    *SERVICE,
    dict(audio={"voice": "alloy", "format": "wav"}),
    dict(function_call="auto"),
    dict(functions=[WEATHER]),
    dict(logprobs=True),
    dict(max_completion_tokens=1),
    dict(messages=MESSAGES),
    dict(modalities=["text", "audio"]),
    dict(prediction={"type": "content", "content": "Paris"}),
    dict(reasoning_effort="high"),
    dict(response_format={"type": "json_object"}),
    dict(store=True),
    dict(tools=TOOLS, tool_choice="required"),
    dict(tools=TOOLS),
    dict(logprobs=True, top_logprobs=2),
    dict(verbosity="high"),
    dict(web_search_options={"search_context_size": "low"}),
]
RESPONSES = [
    *COMMON,
    *SERVICE,
    dict(access_programs={"cyber": "standard"}),
    dict(background=True),
    dict(background_options={"completion_window": "2h"}),
    dict(context_management=[{"type": "compaction"}]),
    dict(conversation="conv_1"),
    dict(image={"context_compression": "enabled"}),
    dict(include=["message.output_text.logprobs"]),
    dict(input=QUESTION),
    dict(instructions=SYSTEM),
    dict(max_output_tokens=1),
    dict(max_tool_calls=1),
    dict(prompt={"id": "pmpt_1"}),
    dict(reasoning={"effort": "high"}),
    dict(storage_routing={"routing_key": "key"}),
    dict(store=False),
    dict(text={"format": {"type": "json_object"}}),
    dict(tools=RESPONSE_TOOLS, tool_choice="required"),
    dict(tools=RESPONSE_TOOLS),
    dict(top_logprobs=2),
    dict(truncation="auto"),
]
COMPLETIONS = [
    *COMMON,
    *SAMPLING,
    dict(best_of=2),
    dict(echo=True),
    dict(logprobs=2),
    dict(prompt=QUESTION),
    dict(suffix="."),
]


def tried(api, route, known, trials, asked):
    def send(**more):
        answer = api.create(**{**asked, **more})
        if more.get("stream"):
            list(answer)

    check_fields(route, known.__annotations__, trials, send, openai.BadRequestError)


def fields():
    asked = {"model": MODEL, "max_tokens": 1}
    tried(client.chat.completions, "/v1/chat/completions", ChatFields, CHAT, {**asked, "messages": MESSAGES})
    tried(client.completions, "/v1/completions", CompletionFields, COMPLETIONS, {**asked, "prompt": QUESTION})
    previous = client.responses.create(model=MODEL, input=QUESTION, max_output_tokens=1).id
    trials = [*RESPONSES, dict(previous_response_id=previous)]
    asked = {"model": MODEL, "max_output_tokens": 1, "input": QUESTION}
    tried(client.responses, "/v1/responses", ResponseFields, trials, asked)


if __name__ == "__main__":
    check(fields)
    main("openai")
