# Builds the power-cut test for real filesystems (see powercut.md). powercut.py runs this Makefile.
BUILD ?= ../../../build/powercut
include ../../support/core.mk

.PHONY: all clean
all: $(BUILD)/powercut

$(BUILD)/powercut: $(wildcard *.[ch]) ../crash/order.h $(CORE_HEADERS) $(fast_core)
	$(CC) $(FLAGS) $(FAST) $(filter-out %.h,$^) -o $@

clean:
	rm -rf $(BUILD)
