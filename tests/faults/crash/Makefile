# Fault injection programs. See ../README.md.
#
#   make            build all programs
#   make check      run each briefly; test_instruments.py has the arguments for full runs
BUILD ?= ../../../build/crash
include ../../support/core.mk
POWER := power power_consumer power_corrupt power_dead_letters shadow
REBOOTS := reboots reboots_corrupt reboots_errors reboots_workload shadow
BITROT := bitrot bitrot_fixture bitrot_check bitrot_dedup memory
STEPS := steps steps_child steps_prepare steps_dead_letters steps_held trail tracer copied
IO_ERRORS := io_errors io_errors_steps io_errors_dead_letters io_errors_held faulty memory
HEADERS := $(CORE_HEADERS) $(wildcard *.h)

.PHONY: all check clean
all: $(addprefix $(BUILD)/,power reboots steps io_errors bitrot bitrot-asan)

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
$(BUILD)/reboots: $(patsubst %,$(BUILD)/fast/test-%.o,$(REBOOTS)) $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -Wl,--wrap=mpq_claim_write,--wrap=mpq_redirty -o $@
# Bind symbols at startup, or the first call of each function would step through the dynamic loader.
$(BUILD)/steps: $(patsubst %,$(BUILD)/fast/test-%.o,$(STEPS)) $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -Wl,-z,now -o $@
$(BUILD)/bitrot: $(patsubst %,$(BUILD)/fast/test-%.o,$(BITROT)) $(fast_workers) $(fast_core)
	$(CC) $(FAST) $^ -pthread -o $@
$(BUILD)/bitrot-asan: $(patsubst %,$(BUILD)/asan/test-%.o,$(BITROT)) $(asan_workers) $(asan_core)
	$(CC) $(ASAN) $^ -pthread -o $@
$(BUILD)/io_errors: $(patsubst %,$(BUILD)/asan/test-%.o,$(IO_ERRORS)) $(asan_workers) $(asan_core)
	$(CC) $(ASAN) $^ -pthread -o $@

check: all
	$(BUILD)/power 1 100 20
	$(BUILD)/reboots 1 100
	$(BUILD)/steps 1 70 copies
	$(BUILD)/steps 1 7 20
	$(BUILD)/io_errors
	$(BUILD)/bitrot 1 2000
	$(BUILD)/bitrot-asan 2 16000

clean:
	rm -rf $(BUILD)
