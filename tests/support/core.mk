# Rules that compile the C core for test programs, both optimized and with each sanitizer.
#
# NDEBUG is never defined here, so the locking assertions are enabled. NATIVE is the source
# directory, which seeded.py overrides with a modified copy. BUILD is the output directory.
# Makefiles that use the same BUILD share object files.
NATIVE := $(abspath $(dir $(lastword $(MAKEFILE_LIST)))../../mpqueue/native)
WERROR ?= -Werror
CORE := $(filter-out $(NATIVE)/python/%,$(wildcard $(NATIVE)/*/*.c))
$(if $(CORE),,$(error no C sources found in $(NATIVE)))
CORE_HEADERS := $(wildcard $(NATIVE)/*/*.h) $(dir $(lastword $(MAKEFILE_LIST)))core_calls.h
FLAGS := -std=c23 -D_GNU_SOURCE -Wall -Wextra -Wconversion -Wshadow -Wstrict-prototypes \
         -Wcast-qual -Wvla $(WERROR) -I$(NATIVE) -pthread -DMPQ_BODY_PIECE_BYTES=65536u
# CI sets -g1, which compiles faster and keeps only what a backtrace needs.
DEBUG_INFO ?= -g
FAST := -O2 $(DEBUG_INFO)
ASAN := -O1 $(DEBUG_INFO) -fno-omit-frame-pointer -fsanitize=address,undefined \
        -fno-sanitize-recover=all
TSAN := -O1 $(DEBUG_INFO) -fsanitize=thread

define core # kind, its flags
$(BUILD)/$(1)/core/%.o: $(NATIVE)/%.c $(CORE_HEADERS)
	@mkdir -p $$(@D)
	$$(CC) $(FLAGS) $(2) -c $$< -o $$@
$(1)_core := $(patsubst $(NATIVE)/%.c,$(BUILD)/$(1)/core/%.o,$(CORE))
endef
$(eval $(call core,fast,$(FAST)))
$(eval $(call core,asan,$(ASAN) -fPIC))
$(eval $(call core,tsan,$(TSAN)))
.SECONDARY:
