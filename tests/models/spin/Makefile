# The core's protocols as Spin models: `make check` takes about a minute, `make full` many more and
# some gigabytes. Needs spin and a C compiler. What is modelled: the header of each .pml.
PYTHON ?= python3

.PHONY: check full
check:
	$(PYTHON) -P run.py

full:
	$(PYTHON) -P run.py --full
