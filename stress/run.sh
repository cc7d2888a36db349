#!/usr/bin/env bash
# Run a SIGKILL stress test. Set PYTHON to an interpreter that has mpqueue.
#
#   stress/run.sh [--kills N | --seconds S] [--seed S] [--storms N]    The queue (storm.py)
#   stress/run.sh pool [--kills N] [--seed S]                          The pool (pool_storm.py)
#
# The exit status is 0 if no guarantee was violated. A failed storm prints a command to replay it.
set -euo pipefail
script=storm.py
if [ "${1:-}" = pool ]; then
    script=pool_storm.py
    shift
fi
exec "${PYTHON:-python3}" "$(dirname "$0")/$script" "$@"
