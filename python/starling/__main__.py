"""`python -m starling` runs the wheel's program, also where its environment is not activated."""

import os
import sys

from ._errors import Error
from ._node import program

if __name__ == "__main__":
    try:
        os.execv(program(), ["starling", *sys.argv[1:]])
    except Error as error:
        sys.exit(f"starling: {error}")
