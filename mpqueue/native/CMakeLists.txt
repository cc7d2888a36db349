# mpqcore: the C core, no Python. _native: the extension module over it, limited API of 3.11.
# Built by pip through scikit-build-core; the C tests have a Makefile of their own (tests/native).
cmake_minimum_required(VERSION 3.26)
project(mpqueue LANGUAGES C)

if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
set(CMAKE_C_STANDARD 11)
set(CMAKE_C_STANDARD_REQUIRED ON)
set(CMAKE_C_EXTENSIONS OFF)
set(CMAKE_C_FLAGS_RELEASE "-O3 -DNDEBUG")

# The path of an item crosses nine files: inlined across them it takes 4 % fewer instructions.
include(CheckIPOSupported)
check_ipo_supported(RESULT MPQ_IPO OUTPUT MPQ_IPO_REASON LANGUAGES C)
if(MPQ_IPO AND CMAKE_BUILD_TYPE STREQUAL "Release")
  set(CMAKE_INTERPROCEDURAL_OPTIMIZATION ON)
endif()

add_library(mpqcore STATIC
  descriptor.c names.c
  io.c checksum.c error.c guard.c mutex.c wait.c member.c lock.c meta.c control.c segment.c
  view.c frame.c claim.c put.c once.c once_file.c flush.c consumer.c watch.c bell.c timer.c
  lease.c later.c attempts.c walk.c streak.c reserve.c ahead.c damage.c ack.c cursor.c failure.c
  letter.c move.c unpin.c dead.c redrive.c reclaim.c quarantine.c aside.c disk.c recover.c
  interval.c version.c watermark.c
  evidence.c rebuild.c rebuild_walk.c rebuild_finish.c options.c keys.c open.c admin.c stats.c)
set_target_properties(mpqcore PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_include_directories(mpqcore PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
target_compile_definitions(mpqcore PUBLIC _GNU_SOURCE)
target_compile_options(mpqcore PUBLIC
  -Wall -Wextra -Wconversion -Wshadow -Wstrict-prototypes -Wcast-qual -Wvla
  -fvisibility=hidden -fno-plt -pthread)
target_link_options(mpqcore PUBLIC -pthread)

find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.SABIModule)
python_add_library(_native MODULE WITH_SOABI USE_SABI 3.11
  module.c module_queue.c module_options.c module_put.c module_role.c module_consumer.c
  module_item.c module_headers.c module_keys.c module_once.c module_lease.c
  module_dead.c module_later.c module_past.c module_loss.c module_many.c
  module_reserved.c module_array.c)
target_link_libraries(_native PRIVATE mpqcore)
install(TARGETS _native DESTINATION mpqueue)
