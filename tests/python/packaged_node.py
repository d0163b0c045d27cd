"""Calls an installed node as docs/getting-started/installing.md says. Run it as root, in a network namespace of its own.

The image and the Debian package both run the node as the user `starling`, whose home is the data directory.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

USER, NOBODY = pwd.getpwnam("starling"), pwd.getpwnam("nobody")
DATA = Path(USER.pw_dir)
ENVIRONMENT = {"PATH": "/usr/bin", "HOME": str(DATA), "STARLING_DATA": str(DATA)}
TOKEN = "a-token-for-callers-outside"


def start(user: pwd.struct_passwd, *words: str, **variables: str) -> subprocess.Popen[bytes]:
    env = ENVIRONMENT | variables
    return subprocess.Popen(words, user=user.pw_uid, group=user.pw_gid, extra_groups=[], env=env, cwd="/", stdout=subprocess.DEVNULL)


@contextlib.contextmanager
def node(*options: str, **variables: str) -> Iterator[None]:
    with start(USER, "starling", "node", "run", *options, **variables) as process:
        try:
            while start(USER, "starling", "status").wait() != 0:
                assert process.poll() is None, "the node has ended"
                time.sleep(0.2)
            yield
        finally:
            process.terminate()


def status(user: pwd.struct_passwd, key: str = "none") -> int:
    request = urllib.request.Request("http://127.0.0.1:10086/v1/episodes", headers={"Authorization": f"Bearer {key}"})
    os.seteuid(user.pw_uid)
    try:
        with urllib.request.urlopen(request) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code
    finally:
        os.seteuid(0)


with node():
    admin_token = (DATA / "admin.token").read_text()
    assert [status(USER), status(NOBODY), status(NOBODY, admin_token)] == [200, 401, 200]
    assert DATA.stat().st_mode & 0o777 == 0o700
    assert start(NOBODY, "test", "-r", str(DATA / "store/CURRENT")).wait() == 1
    assert start(pwd.getpwuid(0), "starling", "status").wait() == 0
with node("--http", "0.0.0.0:10086", STARLING_HTTP_TOKEN=TOKEN):
    assert [status(USER), status(NOBODY), status(NOBODY, TOKEN)] == [401, 401, 200]
print("the packaged node admits its own user, and others with a key")
