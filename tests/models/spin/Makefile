# Checks the Spin models of the core's protocols. Requires spin and a C compiler.
# `make check` takes about a minute. `make full` takes much longer and needs several GB of memory.
PYTHON ?= python3

.PHONY: check full
check:
	$(PYTHON) -P run.py

full:
	$(PYTHON) -P run.py --full
