"""A worker whose episodes have eight turns. It logs the prompt tokens of each turn that are new to the episode."""

import json
import os
import random
import sys
import urllib.request

for line in sys.stdin:
    episode = json.loads(line)
    headers = {"Authorization": f"Bearer {episode['api_key']}", "Content-Type": "application/json"}
    draws, messages, known = random.Random(episode["seed"]), [], 0
    for _ in range(8):
        messages.append({"role": "user", "content": "".join(draws.choices("0123456789", k=40))})
        body = json.dumps({"model": episode["model"], "messages": messages, "max_tokens": 4}).encode()
        with urllib.request.urlopen(urllib.request.Request(f"{episode['base_url']}/chat/completions", body, headers)) as response:
            completion = json.load(response)
        messages.append(completion["choices"][0]["message"])
        with open(os.environ["LOG"], "a") as log:
            print(completion["usage"]["prompt_tokens"] - known, file=log)
        known = completion["usage"]["total_tokens"]
    print(json.dumps({"episode": episode["episode"], "reward": draws.random()}), flush=True)
