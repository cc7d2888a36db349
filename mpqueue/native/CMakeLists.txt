# Builds the C core (mpqcore) and the Python extension that wraps it (_native).
# pip runs this through scikit-build-core. The C tests use the Makefile in tests/native.
cmake_minimum_required(VERSION 4.4)
set(CMAKE_C_FLAGS_DEBUG_INIT -O1) # The tests run on debug builds, which keep the assertions.
project(mpqueue LANGUAGES C)

if(NOT (CMAKE_C_COMPILER_ID STREQUAL "GNU" AND CMAKE_C_COMPILER_VERSION VERSION_GREATER_EQUAL 16)
   AND NOT (CMAKE_C_COMPILER_ID MATCHES "Clang"
            AND CMAKE_C_COMPILER_VERSION VERSION_GREATER_EQUAL 22))
  message(FATAL_ERROR
    "mpqueue is written in C23 and requires GCC 16, Clang 22 or a later version, but "
    "${CMAKE_C_COMPILER} is ${CMAKE_C_COMPILER_ID} ${CMAKE_C_COMPILER_VERSION}. Install a newer "
    "compiler and select it with the CC environment variable, for example CC=gcc-16.")
endif()

if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
set(CMAKE_C_STANDARD 23)
set(CMAKE_C_STANDARD_REQUIRED ON)
set(CMAKE_C_EXTENSIONS OFF)
set(CMAKE_C_FLAGS_RELEASE "-O3 -DNDEBUG")

# Link-time optimization inlines the hot path across files, which saves 4% of its instructions.
include(CheckIPOSupported)
check_ipo_supported(RESULT MPQ_IPO OUTPUT MPQ_IPO_REASON LANGUAGES C)
if(MPQ_IPO AND CMAKE_BUILD_TYPE STREQUAL "Release")
  set(CMAKE_INTERPROCEDURAL_OPTIMIZATION ON)
endif()

# The layers, lowest first. A layer may use only itself and the layers before it.
add_library(mpqcore STATIC
  base/appended_files.c base/array.c base/checksum.c base/descriptor.c base/error.c base/io.c
  base/linux.c base/mount.c base/mutex.c base/names.c
  shm/config.c shm/control.c shm/dead_process.c shm/failed_flush.c shm/file_lock.c shm/handle.c
  shm/member.c shm/meta.c shm/options.c shm/robust_lock.c shm/semaphore.c shm/sigbus.c
  shm/sigbus_unwind.c shm/wait.c
  log/disk_usage.c log/flush.c log/flush_timer.c log/frame.c log/generations.c log/mark.c
  log/quarantine.c log/segment.c log/segment_check.c log/segment_delete.c log/segment_epoch.c
  log/meta_snapshot.c log/segment_prepare.c log/sigterm.c
  log/watermark.c
  producer/body.c producer/claim.c producer/dedup.c producer/dedup_file.c producer/put.c
  producer/starvation.c
  ack/ack.c ack/attempts.c ack/corruption.c ack/cursor.c ack/failure_history.c ack/heap.c ack/held.c
  ack/held_load.c ack/inflight.c ack/reclaim.c ack/reread.c ack/timer.c ack/tree.c ack/view.c
  ack/fairness.c ack/trim.c ack/window.c
  retry/compaction.c retry/dead_letter.c retry/isolation.c retry/item_copy.c retry/lease.c
  retry/lease_start.c retry/nack.c retry/redrive.c retry/requeue.c
  consumer/consumer.c consumer/copies.c consumer/notify_fd.c consumer/ordered_scan.c consumer/peek.c
  consumer/reserve.c consumer/reserve_fast.c consumer/reserve_wait.c consumer/resume_unacked.c
  recovery/count_end.c recovery/count_held.c recovery/shorten_segment.c
  recovery/loss_bounds.c recovery/map_segment.c recovery/rebuild_control.c
  recovery/restore_dedup.c recovery/reuse_control.c recovery/scan_frames.c recovery/segment_sweep.c
  recovery/interrupted_rebuild.c recovery/upgrade.c recovery/refuse_newer.c recovery/write_files.c
  queue/admin.c queue/delay_index.c queue/encryption_keys.c queue/open.c queue/settings.c
  queue/count_abandoned.c queue/stats.c)
set_target_properties(mpqcore PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_include_directories(mpqcore PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
target_compile_definitions(mpqcore PUBLIC _GNU_SOURCE)
target_compile_options(mpqcore PUBLIC
  -Wall -Wextra -Wconversion -Wshadow -Wstrict-prototypes -Wcast-qual -Wvla
  -fvisibility=hidden -fno-plt -pthread)
target_link_options(mpqcore PUBLIC -pthread)

# scikit-build-core leaves SKBUILD_SABI_COMPONENT empty if the interpreter has no stable ABI, as is
# the case for free-threaded Python.
find_package(Python 3.14 REQUIRED
  COMPONENTS Interpreter Development.Module ${SKBUILD_SABI_COMPONENT})
if(SKBUILD_SABI_COMPONENT)
  set(MPQ_ABI USE_SABI 3.14)
endif()
python_add_library(_native MODULE WITH_SOABI ${MPQ_ABI}
  python/support/arguments.c python/support/error.c python/support/free_threading.c
  python/support/headers.c python/support/process.c python/support/semaphore.c
  python/support/state.c
  python/handle/handle.c python/handle/role.c python/handle/waiter.c
  python/checks/block_events.c python/checks/interrupts.c python/checks/put_retry.c
  python/checks/batch_loop.c python/checks/shutdown.c python/checks/block_entry.c
  python/producer/delay.c python/producer/put.c python/producer/put_dedup.c
  python/producer/put_imported.c python/producer/put_wait.c
  python/item/ack.c python/item/body.c python/item/exit.c python/item/item.c python/item/lease.c
  python/item/nack.c
  python/item/positions.c python/item/refund.c python/item/reserved.c python/item/view.c
  python/consumer/consumer.c python/consumer/fast_tasks.c python/consumer/loss.c
  python/consumer/redrive.c python/consumer/reserve.c python/consumer/reserve_many.c
  python/consumer/reserve_run.c python/consumer/settle.c
  python/queue/encryption_keys.c python/queue/options.c python/queue/queue.c python/queue/stats.c
  python/module.c)
target_link_libraries(_native PRIVATE mpqcore)
install(TARGETS _native DESTINATION mpqueue)
