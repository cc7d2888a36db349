# Fault injection programs. See ../README.md.
#
#   make            build all programs
#   make check      run each briefly; test_instruments.py has the arguments for full runs
BUILD ?= ../../../build/crash
include ../../support/core.mk
POWER := power power_corrupt power_letters power_moves shadow
ROT := rot rot_store rot_check rot_keys memory
HEADERS := $(CORE_HEADERS) $(wildcard *.h)

.PHONY: all check clean
all: $(BUILD)/power $(BUILD)/steps $(BUILD)/nth $(BUILD)/rot $(BUILD)/rot-asan

define objects # name, flags
$(BUILD)/$(1)/test-%.o: %.c $(HEADERS)
	@mkdir -p $$(@D)
	$$(CC) $(FLAGS) $(2) -c $$< -o $$@
$(1)_workers := $(BUILD)/$(1)/test-workers.o
endef
$(eval $(call objects,fast,$(FAST)))
$(eval $(call objects,asan,$(ASAN)))

$(BUILD)/power: $(patsubst %,$(BUILD)/fast/test-%.o,$(POWER)) $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -o $@
# Bind symbols at startup, or the first call of each function would step through the dynamic loader.
$(BUILD)/steps: $(BUILD)/fast/test-steps.o $(BUILD)/fast/test-steps_child.o \
		$(BUILD)/fast/test-steps_before.o $(BUILD)/fast/test-steps_dead.o \
		$(BUILD)/fast/test-steps_later.o $(BUILD)/fast/test-trail.o \
		$(BUILD)/fast/test-tracer.o $(BUILD)/fast/test-copied.o $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -Wl,-z,now -o $@
$(BUILD)/rot: $(patsubst %,$(BUILD)/fast/test-%.o,$(ROT)) $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -o $@
$(BUILD)/rot-asan: $(patsubst %,$(BUILD)/asan/test-%.o,$(ROT)) $(asan_workers) $(asan_core)
	$(CC) $(ASAN) $^ -pthread -o $@
$(BUILD)/nth: $(BUILD)/asan/test-nth.o $(BUILD)/asan/test-nth_calls.o \
		$(BUILD)/asan/test-nth_letters.o $(BUILD)/asan/test-faulty.o $(BUILD)/asan/test-memory.o \
		$(asan_workers) $(asan_core)
	$(CC) $(ASAN) $^ -pthread -o $@

check: all
	$(BUILD)/power 1 100 20
	$(BUILD)/steps 1 70 copies
	$(BUILD)/steps 1 7 20
	$(BUILD)/nth
	$(BUILD)/rot 1 2000
	$(BUILD)/rot-asan 2 16000

clean:
	rm -rf $(BUILD)
