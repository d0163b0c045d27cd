"""A stand-in for the Hugging Face Hub on 127.0.0.1, with the routes and errors that its clients use for downloads."""

import dataclasses
import hashlib
import http.server
import json
import re
import threading
import urllib.parse

PAGE = 5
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
    """`repositories` are by kind and name, as in `("models", "org/name")`. `downloads` lists the files that were sent.

    `faults` has, for a file's name or "api", what its next requests get: a status, "cut", "flip", or "whole" to ignore a range.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.repositories, self.downloads, self.faults, self.offsets, self.sizes = {}, [], {}, [], {}
        self.requests_with_token = 0
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = urllib.parse.unquote(urllib.parse.urlsplit(self.path).path)
        self.server.requests_with_token += "Authorization" in self.headers
        if self.headers["Authorization"] == "Bearer expired":
            return self.reply(401, b"{}", {"X-Error-Message": "OAuth token has expired"})
        if self.headers["Authorization"] == "Bearer fine-grained":
            return self.reply(403, b"{}", {"X-Error-Message": "Please enable access to public gated repositories"})
        found = API.fullmatch(path) or FILE.fullmatch(path)
        repository = found and self.server.repositories.get((found["kind"] or "models", found["name"]))
        if not repository:
            return self.refuse(401, "RepoNotFound")
        if found["revision"] not in (None, "main", repository.commit):
            return self.refuse(404, "RevisionNotFound")
        faults = self.server.faults.get(found.groupdict().get("file", "api"))
        fault = faults.pop(0) if faults else None
        if isinstance(fault, int):
            return self.reply(fault, b"{}", {"RateLimit": '"api";r=0;t=1'})
        if found.re is API and found["folder"]:
            return self.refuse(404, "EntryNotFound")
        if found.re is API:
            return self.describe(repository, found)
        if repository.gated and self.headers["Authorization"] != f"Bearer {TOKEN}":
            return self.refuse(401, "GatedRepo")
        content = repository.files.get(found["file"])
        if content is None:
            return self.refuse(404, "EntryNotFound")
        offset = 0 if fault == "whole" else int(self.headers.get("Range", "bytes=0-")[6:-1])
        if self.command == "GET":
            self.server.downloads.append(f"{found['name']}/{found['file']}")
            self.server.offsets.append(offset)
        entry, rest = self.entry(found["file"], content), content[offset:]
        headers = {"ETag": f'"{entry.get("lfs", entry)["oid"]}"', "X-Repo-Commit": repository.commit, "Content-Length": str(len(rest))}
        return self.reply(206 if offset else 200, {"cut": rest[:1000], "flip": rest[::-1]}.get(fault, rest), headers)

    do_HEAD = do_GET

    def entry(self, name, data):
        size = self.server.sizes.get(name, len(data))
        lfs = {"lfs": {"oid": hashlib.sha256(data).hexdigest(), "size": size, "pointerSize": 130}} if size > 100_000 else {}
        return {"type": "file", "path": name, "size": size, "oid": hashlib.sha1(b"blob %d\0" % size + data).hexdigest(), **lfs}

    def describe(self, repository, found):
        if found["route"] == "tree":
            start = int(self.path.partition("cursor=")[2] or 0)
            rest = list(repository.files.items())[start:]
            link = f'<{self.server.endpoint}{self.path.partition("?")[0]}?recursive=true&cursor={start + PAGE}>; rel="next"'
            return self.reply(200, json.dumps([self.entry(*file) for file in rest[:PAGE]]).encode(), {"Link": link} if rest[PAGE:] else {})
        about = {"id": found["name"], "sha": repository.commit, "private": False, "gated": repository.gated and "manual"}
        return self.reply(200, json.dumps({**about, "siblings": [{"rfilename": name} for name in repository.files]}).encode())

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
