"""apply_template.py MODEL REQUESTS: prints the prompt of each chat request as transformers makes it, in token ids."""

import json
import sys

from transformers import AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
prompts = []
for request in json.loads(sys.argv[2]):
    # transformers expects the arguments of calls as objects.
    for call in (call for message in request["messages"] for call in message.get("tool_calls", [])):
        call["function"]["arguments"] = json.loads(call["function"]["arguments"])
    prompts.append(tokenizer.apply_chat_template(request["messages"], tools=request["tools"], add_generation_prompt=True)["input_ids"])
print(json.dumps(prompts))
