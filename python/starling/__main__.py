"""`python -m starling` runs the wheel's program, also where its environment is not activated."""

import os
import signal
import subprocess
import sys

from ._errors import Error
from ._node import program

if __name__ == "__main__":
    try:
        if sys.platform == "win32":
            # There `execv` returns to the shell at once. The program gets the console's Ctrl-C itself.
            signal.signal(signal.SIGINT, lambda *_: None)
            sys.exit(subprocess.call([program(), *sys.argv[1:]]))
        os.execv(program(), ["starling", *sys.argv[1:]])
    except Error as error:
        sys.exit(f"starling: {error}")
