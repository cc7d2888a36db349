# Tests of the C core without Python, in one folder per layer.
#
#   make check            every test under AddressSanitizer and UBSan, threads under TSan
#   make check-asan       make check-tsan
#   make check-memcheck   the tests under Valgrind, which also detects uninitialized memory
#   make binding          the extension module under AddressSanitizer and UBSan, for PYTHON
#   make check-musl       the tests with the musl C library
#   make check-aarch64    the tests for AArch64, under qemu-user
#
# Set MUSL_CC or AARCH64_CC to use another compiler for the last two.
BUILD ?= ../../build/native
include ../support/core.mk
PYTHON ?= python3
# Debian's musl-gcc and AArch64 cross compiler use a version of GCC that does not support C23.
MUSL_CC ?= REALGCC=gcc musl-gcc
AARCH64_CC ?= clang-22 --target=aarch64-linux-gnu
SOURCES := $(wildcard */test_*.c)
TESTS := $(sort $(patsubst test_%.c,%,$(notdir $(SOURCES))))
$(if $(TESTS),,$(error no tests found))
$(if $(filter $(words $(SOURCES)),$(words $(TESTS))),,$(error two tests have the same file name))
# If MPQ_SAMPLE is 0 to 5, only that sixth of the tests runs under Valgrind, musl and qemu.
SAMPLED_TESTS := $(if $(MPQ_SAMPLE),$(shell printf '%s\n' $(TESTS) | \
	awk 'NR % 6 == $(MPQ_SAMPLE)'),$(TESTS))
$(if $(SAMPLED_TESTS),,$(error MPQ_SAMPLE selects no tests))
vpath test_%.c $(sort $(dir $(SOURCES)))
HEADERS := $(CORE_HEADERS) $(wildcard *.h)

.PHONY: check check-asan check-tsan check-memcheck check-musl check-aarch64 binding clean
check: check-asan check-tsan

define rules # sanitizer, its flags
$(BUILD)/$(1)/test_%: test_%.c $(HEADERS) $($(1)_core)
	$$(CC) $(FLAGS) $(2) -I. $$< $($(1)_core) -o $$@
$(BUILD)/$(1)/canary: canary.c
	@mkdir -p $$(@D)
	$$(CC) $(FLAGS) $(2) $$< -o $$@
endef
# Only the core is optimized here, because compiling a test takes longer than running it.
$(eval $(call rules,asan,$(ASAN) -O0))
$(eval $(call rules,tsan,$(TSAN)))
$(eval $(call rules,fast,$(FAST) -O0))

# $(call reports,COMMAND,TEXT) succeeds if COMMAND fails and its output contains TEXT.
reports = ! output=$$($(1) 2>&1) && echo "$$output" | grep -q '$(2)'
# VALGRIND_OPTS=--track-origins=yes shows where uninitialized memory came from, but is slower.
# The last three options halve Valgrind's startup time without disabling any check.
VALGRIND := valgrind -q --error-exitcode=9 --leak-check=full \
            --read-inline-info=no --vex-guest-chase=no --vgdb=no

check-asan: $(TESTS:%=$(BUILD)/asan/test_%) | $(BUILD)/asan/canary
	$(call reports,$| stray,heap-buffer-overflow)
	$(call reports,$| overflow,signed integer overflow)
	@set -e; for test in $^; do echo "== $$test"; $$test; done

check-tsan: $(BUILD)/tsan/test_threads $(BUILD)/tsan/test_notify_fd $(BUILD)/tsan/test_flush_timer \
		| $(BUILD)/tsan/canary
	$(call reports,$| race,data race)
	TSAN_OPTIONS="halt_on_error=1" $< fresh
	TSAN_OPTIONS="halt_on_error=1 suppressions=$(CURDIR)/reused.supp" $< reused
	TSAN_OPTIONS="halt_on_error=1" $(BUILD)/tsan/test_notify_fd
	TSAN_OPTIONS="halt_on_error=1" $(BUILD)/tsan/test_flush_timer

# Valgrind is too slow for the concurrency tests, and it cannot resume a faulting load exactly,
# which test_dedup and test_space_wait require.
NO_VALGRIND := %/test_threads %/test_notify_fd %/test_wake %/test_dedup %/test_space_wait
check-memcheck: $(filter-out $(NO_VALGRIND),$(SAMPLED_TESTS:%=$(BUILD)/fast/test_%)) \
		| $(BUILD)/fast/canary
	$(call reports,$(VALGRIND) $| stray,Invalid read)
	@set -e; for test in $^; do echo "== $$test"; $(VALGRIND) $$test; done

BINDING_SOURCES := $(wildcard $(NATIVE)/python/*.c $(NATIVE)/python/*/*.c)
BINDING := $(patsubst $(NATIVE)/%.c,$(BUILD)/binding/%.o,$(BINDING_SOURCES))
$(if $(BINDING),,$(error no C sources found in $(NATIVE)/python))
PYTHON_HEADERS = $(shell $(PYTHON) -c 'import sysconfig; print(sysconfig.get_path("include"))')
binding: $(BUILD)/binding/_native.abi3.so
$(BUILD)/binding/%.o: $(NATIVE)/%.c $(CORE_HEADERS) $(wildcard $(NATIVE)/python/*/*.h)
	@mkdir -p $(@D)
	$(CC) $(FLAGS) $(ASAN) -fPIC -DPy_LIMITED_API=0x030E0000 -isystem $(PYTHON_HEADERS) -c $< -o $@
$(BUILD)/binding/_native.abi3.so: $(BINDING) $(asan_core)
	$(CC) $(ASAN) -shared -pthread $^ -o $@

# These builds are not optimized, because compiling takes longer than running the tests.
$(eval $(call core,musl,-O0 -fPIC))
$(eval $(call rules,musl,-O0))
$(BUILD)/musl/%: override CC := $(MUSL_CC)
$(BUILD)/musl/load: load.c
	@mkdir -p $(@D)
	$(CC) $(FLAGS) $< -o $@
$(BUILD)/musl/core.so: $(musl_core)
	$(CC) -shared $^ -o $@
check-musl: $(SAMPLED_TESTS:%=$(BUILD)/musl/test_%) | $(BUILD)/musl/load $(BUILD)/musl/core.so
	$(BUILD)/musl/load $(BUILD)/musl/core.so
	@set -e; for test in $^; do echo "== $$test"; $$test; done

EMULATED := -O0 -static -fuse-ld=lld emulator.c -Wl,--wrap=madvise,--wrap=munmap
$(eval $(call core,aarch64,-O0))
$(eval $(call rules,aarch64,$(EMULATED)))
$(BUILD)/aarch64/%: override CC := $(AARCH64_CC)
check-aarch64: $(SAMPLED_TESTS:%=$(BUILD)/aarch64/test_%)
	@set -e; for test in $^; do echo "== $$test"; qemu-aarch64 $$test; done

clean:
	rm -rf $(BUILD)
