"""A stand-in for the Hugging Face Hub on 127.0.0.1, with the routes and errors that its clients use for downloads."""

import dataclasses
import hashlib
import http.server
import json
import re
import threading
import urllib.parse

TOKEN = "hf_stand_in_secret"
API = re.compile(r"/api/(?P<kind>models|datasets)/(?P<name>[^/]+/[^/]+)(/(?P<route>revision|tree)/(?P<revision>[^/]+)(?P<folder>/.+)?)?/?")
FILE = re.compile(r"(/(?P<kind>datasets))?/(?P<name>[^/]+/[^/]+)/resolve/(?P<revision>[^/]+)/(?P<file>.+)")


@dataclasses.dataclass
class Repository:
    files: dict
    gated: bool = False

    @property
    def commit(self):
        return hashlib.sha1(b"".join(name.encode() + content for name, content in sorted(self.files.items()))).hexdigest()


class Hub(http.server.ThreadingHTTPServer):
    """`repositories` are by kind and name, as in `("models", "org/name")`. `downloads` lists the files that were sent."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.repositories, self.downloads, self.failing = {}, [], set()
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = urllib.parse.unquote(urllib.parse.urlsplit(self.path).path)
        found = API.fullmatch(path) or FILE.fullmatch(path)
        repository = found and self.server.repositories.get((found["kind"] or "models", found["name"]))
        if not repository:
            return self.refuse(401, "RepoNotFound")
        if found["revision"] not in (None, "main", repository.commit):
            return self.refuse(404, "RevisionNotFound")
        if found.re is API and found["folder"]:
            return self.refuse(404, "EntryNotFound")
        if found.re is API:
            return self.reply(200, json.dumps(self.describe(repository, found)).encode())
        if repository.gated and self.headers["Authorization"] != f"Bearer {TOKEN}":
            return self.refuse(401, "GatedRepo")
        content = repository.files.get(found["file"])
        if content is None:
            return self.refuse(404, "EntryNotFound")
        if self.command == "GET":
            if found["file"] in self.server.failing:
                return self.refuse(403, "Expired")
            self.server.downloads.append(f"{found['name']}/{found['file']}")
        return self.reply(200, content, {"ETag": f'"{hashlib.sha256(content).hexdigest()}"', "X-Repo-Commit": repository.commit})

    do_HEAD = do_GET

    def describe(self, repository, found):
        files = repository.files.items()
        if found["route"] == "tree":
            return [{"type": "file", "path": name, "size": len(data), "oid": hashlib.sha1(data).hexdigest()} for name, data in files]
        about = {"id": found["name"], "sha": repository.commit, "private": False, "gated": repository.gated and "manual"}
        return {**about, "siblings": [{"rfilename": name} for name in repository.files]}

    def refuse(self, status, code):
        self.reply(status, json.dumps({"error": code}).encode(), {"X-Error-Code": code})

    def reply(self, status, body, headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass
