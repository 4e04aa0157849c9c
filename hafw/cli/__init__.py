"""The hafwctl command line.

Until `hafw.cli.main` can handle Ctrl-C, SIGINT ends the process without a traceback.
"""

import signal
import sys

_at_its_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
if _at_its_default and sys.argv[:1] and sys.argv[0].endswith("hafwctl"):
    signal.signal(signal.SIGINT, signal.SIG_DFL)
