# Interleave real processes under ptrace. See interleave.c.
#
#   make check      run a sample of every pair, and random rounds
#   make every      test every instruction of every pair (slow)
BUILD ?= ../../../build/interleave
include ../../support/core.mk
CRASH := ../crash
SEED ?= 1
ROUNDS ?= 200
POINTS ?= 60
SOURCES := $(wildcard *.c) $(CRASH)/tracer.c $(CRASH)/workers.c
HEADERS := $(CORE_HEADERS) $(wildcard $(CRASH)/*.h) $(wildcard *.h)

.PHONY: all check every clean
all: $(BUILD)/interleave

# Bind symbols at startup, or the first call of each function would step through the dynamic loader.
$(BUILD)/interleave: $(SOURCES) $(HEADERS) $(fast_core)
	$(CC) $(FLAGS) $(FAST) -I$(CRASH) $(SOURCES) $(fast_core) -Wl,-z,now -o $@

check: all
	$(BUILD)/interleave $(SEED) $(ROUNDS) $(POINTS)

every: all
	$(BUILD)/interleave $(SEED) 20000 0

clean:
	rm -rf $(BUILD)
