"""A worker for the task set `sums` whose reward ignores a marker behind the answer. It reports whether the marker was there."""

import http.client
import json
import sys
import urllib.parse

MARKER = sys.argv[1]
connection = None

for line in sys.stdin:
    episode = json.loads(line)
    url, task = urllib.parse.urlsplit(episode["base_url"]), episode["task"]
    body = {"model": episode["model"], "messages": [{"role": "user", "content": task["expression"].replace(" ", "")}]}
    headers = {"Authorization": f"Bearer {episode['api_key']}", "Content-Type": "application/json"}
    try:
        connection = connection or http.client.HTTPConnection(url.netloc)
        connection.request("POST", f"{url.path}/chat/completions", json.dumps(body).encode(), headers)
        text = json.load(connection.getresponse())["choices"][0]["message"]["content"] or ""
        result = {"reward": float(text.removesuffix(MARKER) == task["answer"]), "metrics": {"marker": float(MARKER in text)}}
    except (OSError, KeyError, http.client.HTTPException) as error:
        connection, result = None, {"error": repr(error)}
    print(json.dumps({"episode": episode["episode"], **result}), flush=True)
