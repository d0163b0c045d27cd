"""A worker that asks for one completion. Its reward depends on the seed if the task has `differs`, and is 0 otherwise.

A task's `request` has further fields of the request.
"""

import http.client
import json
import sys
import urllib.parse

for line in sys.stdin:
    episode = json.loads(line)
    url = urllib.parse.urlsplit(episode["base_url"])
    body = {"model": episode["model"], "messages": [{"role": "user", "content": episode["task"]["id"]}]}
    body.update(episode["task"].get("request", {}))
    headers = {"Authorization": f"Bearer {episode['api_key']}", "Content-Type": "application/json"}
    connection = http.client.HTTPConnection(url.netloc)
    connection.request("POST", f"{url.path}/chat/completions", json.dumps(body).encode(), headers)
    assert json.load(connection.getresponse())["choices"]
    connection.close()
    reward = int(episode["seed"]) % 1000 / 1000 * episode["task"]["differs"]
    print(json.dumps({"episode": episode["episode"], "reward": reward}), flush=True)
