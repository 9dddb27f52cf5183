"""The command line: one module per group of commands, loaded when it is called.

A command parses its arguments, calls the `daemon` package and prints the result; it decides nothing about the library.
`main` turns errors into exit codes: 0 done, 1 refused or failed, 2 usage, 3 unreachable.
"""

import os
import sys

__all__ = ["main"]

# Ctrl-C before `main` runs: importing it takes 50 ms.
sys.excepthook = lambda kind, *rest: os._exit(130) if kind is KeyboardInterrupt else sys.__excepthook__(kind, *rest)
