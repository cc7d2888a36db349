#!/usr/bin/env bash
# Run the SIGKILL stress test (see storm.py). Set PYTHON to an interpreter that has mpqueue.
#
#   stress/run.sh [--kills N | --seconds S] [--seed S] [--storms N]
#
# The exit status is 0 if no guarantee was violated. A failed storm prints a command to replay it.
set -euo pipefail
exec "${PYTHON:-python3}" "$(dirname "$0")/storm.py" "$@"
