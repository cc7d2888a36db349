# Fuzz the code that opens, scans and repairs a queue. See fuzz.c.
#
#   make check                      run the corpus and RUNS new inputs each for SEED and SEED + 1
#   make replay INPUT=FILE          replay a crash-* file from BUILD, or the decoded Base64 input
#                                   from a crash report
#
# The build uses libFuzzer if the compiler named by CLANG is installed, and a simple random loop
# otherwise.
NATIVE := ../../../mpqueue/native
BUILD ?= ../../../build/fuzz
PYTHON ?= python3
CLANG ?= clang-22
RUNS ?= 6000
SEED ?= 1
DEBUG_INFO ?= -g
CORE := $(filter-out $(NATIVE)/python/%,$(wildcard $(NATIVE)/*/*.c))
$(if $(CORE),,$(error no C sources found in $(NATIVE)))
HEADERS := $(wildcard $(NATIVE)/*/*.h) $(wildcard ../crash/*.h)
FLAGS := -std=c23 -D_GNU_SOURCE -Wall -Wextra -Wshadow -I$(NATIVE) -I../crash -pthread \
         -O1 $(DEBUG_INFO) -fno-omit-frame-pointer -fno-sanitize-recover=all \
         -DIMAGES='"$(abspath $(BUILD))/images"'
ifneq ($(shell command -v $(CLANG)),)
CC := $(CLANG)
FLAGS += -fsanitize=fuzzer-no-link,address,undefined
LINK := -fsanitize=fuzzer,address,undefined
# Each seed gets half of the corpus. libFuzzer counts those inputs as runs.
CORPUS := corpus/$$((seed % 2))
# Allow eight edits from the start. By default, even a long run rarely gets beyond two.
COMMAND := ./fuzz -runs=$$(($$(ls $(CORPUS) | wc -l) + $(RUNS))) -seed=$$seed -max_len=97 \
           -len_control=0 -timeout=20 -rss_limit_mb=1024 -malloc_limit_mb=256 -verbosity=0 $(CORPUS)
else
CC := cc
FLAGS += -fsanitize=address,undefined -DFUZZ_STANDALONE
LINK := -fsanitize=address,undefined
COMMAND := ./fuzz $$seed $(RUNS)
endif

.PHONY: all check replay clean
all: $(BUILD)/fuzz $(BUILD)/images

$(BUILD)/%.o: $(NATIVE)/%.c $(HEADERS)
	@mkdir -p $(@D)
	$(CC) $(FLAGS) -c $< -o $@
$(BUILD)/fuzz: fuzz.c ../crash/memory.c $(patsubst $(NATIVE)/%.c,$(BUILD)/%.o,$(CORE))
	$(CC) $(FLAGS) $^ $(LINK) -o $@
$(BUILD)/images: images.py $(wildcard ../../project/format/v*/*.tar.xz)
	rm -rf $@
	$(PYTHON) images.py $(BUILD)

check: all
	@cd $(BUILD) && rm -f failed-* log-* && for seed in $(SEED) $$(($(SEED) + 1)); do \
		{ $(COMMAND) >log-$$seed 2>&1 || touch failed-$$seed; } & done; wait; \
	for seed in $(SEED) $$(($(SEED) + 1)); do \
		if [ -e failed-$$seed ]; then cat log-$$seed; \
			input=$$(ls -t | grep -m1 -E '^(crash|timeout|oom|leak)-'); \
			echo "replay: make -C tests/faults/fuzz replay INPUT=$$PWD/$$input"; \
			echo "fuzz: seed $$seed, 0 inputs, FAILED"; exit 1; fi; done
	@awk '/^tried / {all += $$2; some += $$4} END {enough = some * 10 > all; \
		printf "fuzz: seeds %d..%d, %d inputs, %d edited ones gave items, %s\n", $(SEED), \
			$(SEED) + 1, all, some, enough ? "0 violations" : "FAILED: too few"; \
		exit !enough}' $(BUILD)/log-*

replay: all
	cd $(BUILD) && ./fuzz $(abspath $(INPUT))

clean:
	rm -rf $(BUILD)
