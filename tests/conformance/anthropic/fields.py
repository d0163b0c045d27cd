"""Every field of Anthropic's API that the package knows, against the tables of docs/reference/compatibility.md."""

import anthropic
from anthropic import Anthropic
from anthropic.types.message_count_tokens_params import MessageCountTokensParams as CountFields
from anthropic.types.message_create_params import MessageCreateParamsNonStreaming as MessageFields
from harness import HTTP, KEY, MODEL, QUESTION, SYSTEM, check, check_fields, main

client = Anthropic(base_url=HTTP, api_key=KEY)
ASKED = {"model": MODEL, "messages": [{"role": "user", "content": QUESTION}]}
TOOLS = [{"name": "weather", "input_schema": {"type": "object", "properties": {"warm": {"type": "boolean"}}}}]
FORMAT = {"type": "json_schema", "schema": {"type": "boolean"}}

COUNT = [
    dict(cache_control={"type": "ephemeral"}),
    dict(messages=ASKED["messages"]),
    dict(model=MODEL),
    dict(output_config={"format": FORMAT}),
    dict(speed="fast"),
    dict(system=SYSTEM),
    dict(thinking={"type": "disabled"}),
    dict(tools=TOOLS, tool_choice={"type": "any"}),
    dict(tools=TOOLS),
    dict(user_profile_id="somebody"),
    dict(workspace_id="wrkspc_1"),
]
MESSAGE = [
    *COUNT,
    dict(container="container_1"),
    dict(diagnostics={"previous_message_id": "msg_1"}),
    dict(inference_geo="eu"),
    dict(max_tokens=1),
    dict(metadata={"user_id": "somebody"}),
    dict(service_tier="standard_only"),
    dict(stop_sequences=["Paris"]),
    dict(stream=True),
]


def fields():
    def create(**more):
        answer = client.messages.create(**{**ASKED, "max_tokens": 1, **more})
        if more.get("stream"):
            list(answer)

    def count(**more):
        client.messages.count_tokens(**{**ASKED, **more})

    refusal = anthropic.BadRequestError
    check_fields("/v1/messages", MessageFields.__annotations__, MESSAGE, create, refusal)
    check_fields("/v1/messages/count_tokens", CountFields.__annotations__, COUNT, count, refusal)


if __name__ == "__main__":
    check(fields)
    main("anthropic")
