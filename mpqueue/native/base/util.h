/* util.h - Compiler hints, units and small arithmetic helpers. */
#ifndef MPQ_BASE_UTIL_H
#define MPQ_BASE_UTIL_H

#include <stdint.h>

#define MPQ_LIKELY(x) __builtin_expect(!!(x), 1)
#define MPQ_UNLIKELY(x) __builtin_expect(!!(x), 0)

/* Declares a static function that is always inlined, so that it is specialized for each caller's
 * constant arguments. */
#define MPQ_INLINE [[gnu::always_inline]] static inline

/* Prevents inlining. Use this on hot functions whose caller uses sigsetjmp, because the compiler
 * keeps fewer variables in registers in a function that calls sigsetjmp. */
#define MPQ_NOINLINE [[gnu::noinline]]

/* Declares a thread-local variable that a signal handler may use. In a library that is loaded with
 * dlopen(), glibc may call malloc() on the first access unless the variable uses the initial-exec
 * TLS model. The attribute is omitted for musl, which never allocates on access and cannot load a
 * library that uses initial-exec. The GNU syntax lets the macro follow `static` or `extern`. */
#ifdef __GLIBC__
#define MPQ_THREAD_LOCAL thread_local __attribute__((tls_model("initial-exec")))
#else
#define MPQ_THREAD_LOCAL thread_local
#endif

/* Excludes a function from GCC's ThreadSanitizer. Use it on functions that make a page dirty by
 * ORing zero into one of its words. The operation changes no data, but the sanitizer reports a race
 * if another thread is using that word.
 *
 * A suppression file cannot reliably hide that report. Suppressions are matched against stack
 * traces, and the sanitizer does not keep the stack traces of old accesses. */
#ifdef __SANITIZE_THREAD__
#define MPQ_ONLY_TOUCHES [[gnu::no_sanitize_thread, gnu::noinline]]
#else
#define MPQ_ONLY_TOUCHES
#endif

#define MPQ_MS 1000000ULL
#define MPQ_MILLION 1000000u

static inline uint64_t mpq_min64(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

static inline uint64_t mpq_max64(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

/* Returns a - b, or 0 if b is larger. */
static inline uint64_t mpq_excess(uint64_t a, uint64_t b)
{
    return a > b ? a - b : 0;
}

#define MPQ_NAME_MAX 48

#endif
