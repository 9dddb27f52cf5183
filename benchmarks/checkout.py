"""Imported first by each benchmark: it goes on in the checkout's environment.

That is the one of `bin/test`, made on first use. Child processes find the checkout's code too.
"""

import os
import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).resolve().parents[1]
ENVIRONMENT = TOP / ".venv-dev"
CODE = os.pathsep.join((str(TOP / "src"), str(TOP / "tests")))
MAKE = 'top=$1; . "$top/bin/environment.sh"; make_environment dev requirements-dev.lock'

if Path(sys.prefix).resolve() != ENVIRONMENT.resolve() or not os.environ.get("PYTHONPATH", "").startswith(CODE):
    if subprocess.run(["bash", "-c", MAKE, "bash", TOP], check=False).returncode:
        raise SystemExit(1)  # it said why
    python = str(ENVIRONMENT / "bin" / "python")
    more = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join((CODE, more)) if more else CODE
    sys.stdout.flush()
    os.execv(python, [python, *sys.argv])
