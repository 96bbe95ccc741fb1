"""`python -m raftsql` is the program `raftsql`. `raftsql up` starts its nodes this way."""

import sys

from raftsql.cli.main import main

sys.exit(main())
