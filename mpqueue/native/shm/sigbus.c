/* sigbus.c - Turn the SIGBUS from a truncated mapping into an error of the current call.
 *
 * A guard is a jump target that a call sets up on its stack before it accesses a segment. The
 * signal handler jumps to the thread's innermost guard.
 *
 * The handler's action depends on the cause of the signal:
 * - For a fault in the control file, it maps private memory (the replacement mapping) over the
 *   truncated part, because the control file is also accessed without a guard. It sets
 *   `control_truncated` and `fault`, which make later calls fail. It then jumps if the thread has a
 *   guard. Otherwise it returns, and the access continues in the replacement mapping.
 * - For any other fault, it jumps if the thread has a guard. Otherwise it calls the previous SIGBUS
 *   handler.
 * - For a signal that another process sent, it calls the previous handler.
 *
 * Other libraries can install SIGBUS handlers at any time, so ours is installed again on open and
 * on slow paths. The chain of handlers can then contain ours twice, for example ours, faulthandler,
 * ours, default. To keep a signal from circling in that chain, each installation uses a separate
 * function, which forwards the signal only to the handler that it replaced. Every earlier handler
 * thus runs exactly once, even one that restores its predecessor and raises the signal again, as
 * Python's faulthandler module does.
 *
 * I1. The handler takes no locks and does not call malloc. It dereferences a handle only if the
 *     fault is in that handle's control mapping, which shows that the handle is in use.
 * I2. Only the faulting page and later pages are replaced. If the first page survives, it stays
 *     shared, so the header lock can still be released.
 * I3. A replacement mapping is private to its process. Other processes replace their own mappings
 *     when they access the truncated file. */
#include "shm/sigbus.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/config.h"
#include "shm/handle.h"

MPQ_THREAD_LOCAL struct mpq_guard *mpq_guard_top;

/* The mapping of one registered handle's control file. The nodes of this list are never freed, so
 * the SIGBUS handler can traverse the list at any time. */
struct region {
    _Atomic uintptr_t base; /* start address; 0 = unused node, 1 = being initialized */
    _Atomic uint64_t bytes;
    struct mpq_queue *_Atomic queue;
    struct region *next;
};

static struct region *_Atomic regions;
static _Atomic uintptr_t host_page;

enum entry_state { ENTRY_FREE, ENTRY_FILLING, ENTRY_FULL };
#define ENTRIES 8u
/* Each entry pairs one of our SIGBUS handler functions with the handler that it replaced, to which
 * it forwards signals. That pairing never changes, because another library may have saved the
 * address of our function and may still forward signals to it. */
static struct entry {
    _Atomic int state;
    struct sigaction outer; /* the replaced handler; written once, before ours is installed */
} entries[ENTRIES];

static struct region *region_new(void)
{
    for (struct region *region = atomic_load(&regions); region != nullptr; region = region->next) {
        uintptr_t none = 0;
        if (atomic_compare_exchange_strong(&region->base, &none, 1))
            return region;
    }
    struct region *created = calloc(1, sizeof *created);
    /* If the allocation fails, the mapping stays unregistered. The SIGBUS handler then cannot
     * recognize it, so truncating the control file can kill the process. */
    if (created == nullptr)
        return nullptr;
    atomic_store(&created->base, 1);
    created->next = atomic_load(&regions);
    while (!atomic_compare_exchange_weak(&regions, &created->next, created))
        ;
    return created;
}

void mpq_guard_register(struct mpq_queue *queue)
{
    struct region *region = region_new();
    if (region == nullptr)
        return;
    atomic_store(&region->bytes, queue->control_bytes);
    atomic_store(&region->queue, queue);
    atomic_store(&region->base, (uintptr_t)queue->control);
}

void mpq_guard_unregister(struct mpq_queue *queue)
{
    for (struct region *region = atomic_load(&regions); region != nullptr; region = region->next)
        if (atomic_load(&region->queue) == queue &&
            atomic_load(&region->base) == (uintptr_t)queue->control)
            atomic_store(&region->base, 0);
}

/* Called after a truncated control mapping has been replaced with zeroed memory. Makes that memory
 * look like the control file of an empty queue. Zero is a valid value for all fields that are not
 * set here. */
static void init_replacement(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    mpq_config_store(control, &queue->initial_options);
    /* mpq_member_is_dead reports a member as dead if its incarnation is above next_incarnation. If
     * that counter stayed 0, all live members would appear dead, so set it to the maximum. */
    mpq_store(control->next_incarnation, MPQ_INCARNATION_MAX);
    mpq_store(control->oldest_generation, 1);
}

static bool replace_truncated_pages(uintptr_t address)
{
    for (struct region *region = atomic_load(&regions); region != nullptr; region = region->next) {
        const uintptr_t base = atomic_load(&region->base);
        const uintptr_t end = base + atomic_load(&region->bytes);
        if (base <= 1 || address < base || address >= end)
            continue;
        const uintptr_t from = address & ~(mpq_load(host_page) - 1);
        if (mmap((void *)from, end - from, PROT_READ | PROT_WRITE,
                 MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED)
            return false;
        struct mpq_queue *queue = atomic_load(&region->queue);
        mpq_store(queue->control_truncated, 1);
        if (from == base)
            init_replacement(queue);
        mpq_store(queue->control->fault, 1);
        return true;
    }
    return false;
}

/* Lets the signal terminate the process. If a memory fault caused the signal, raise() is not
 * needed, because the faulting instruction runs again when the handler returns. */
static void take_default_action(int signal_number, bool fault)
{
    signal(signal_number, SIG_DFL);
    if (!fault)
        raise(signal_number);
}

/* State for detecting signal handlers that forward a signal to each other in a cycle, which would
 * overflow the stack. `depth` counts the nested calls of our handlers. Each of them normally
 * forwards a signal at most once, so a depth above ENTRIES indicates a cycle.
 *
 * A handler that exits by longjmp leaves stale values in this structure. A handler call therefore
 * counts as nested only if its stack frame is deeper than the one saved in `frame`. Otherwise
 * `depth` restarts at 0. */
static MPQ_THREAD_LOCAL struct {
    uintptr_t frame; /* stack frame of the innermost handler that is forwarding a signal, or 0 */
    unsigned depth;
} chain;

static bool chain_has_cycle(void)
{
    const uintptr_t frame = (uintptr_t)__builtin_frame_address(0);
    chain.depth = chain.frame != 0 && frame < chain.frame ? chain.depth + 1 : 0;
    chain.frame = frame;
    return chain.depth > ENTRIES;
}

static void chain_to(const struct sigaction *outer, int signal_number, siginfo_t *info,
                     void *context, bool fault)
{
    if (outer->sa_handler == SIG_IGN && !fault)
        return;
    if (outer->sa_handler == SIG_DFL || outer->sa_handler == SIG_IGN || chain_has_cycle()) {
        /* Terminate even if SIGBUS is set to SIG_IGN, because a memory fault cannot be ignored. */
        take_default_action(signal_number, fault);
        return;
    }
    if ((outer->sa_flags & (int)SA_RESETHAND) != 0)
        signal(signal_number, SIG_DFL);
    sigset_t blocked = outer->sa_mask, before;
    if ((outer->sa_flags & SA_NODEFER) == 0)
        sigaddset(&blocked, signal_number);
    (void)pthread_sigmask(SIG_BLOCK, &blocked, &before);
    if ((outer->sa_flags & SA_SIGINFO) != 0)
        outer->sa_sigaction(signal_number, info, context);
    else
        outer->sa_handler(signal_number);
    (void)pthread_sigmask(SIG_SETMASK, &before, nullptr);
    chain.frame = 0;
}

static void on_bus(const struct entry *entry, int signal_number, siginfo_t *info, void *context)
{
    struct mpq_guard *guard = mpq_guard_top;
    const bool fault = mpq_signal_is_fault(info);
    /* Another library's handler may have caught the fault first, and passed it on by calling
     * raise(). Such a signal has no fault address, so the truncated pages of a control file cannot
     * be replaced with private memory now. Only jump to the guard. The pages are replaced when a
     * later fault reaches our handler directly. */
    const bool reraised = guard != nullptr && mpq_signal_is_from_raise(info);
    const bool replaced = fault && replace_truncated_pages((uintptr_t)info->si_addr);
    if (guard != nullptr && (fault || reraised)) {
        sigset_t bus;
        sigemptyset(&bus);
        sigaddset(&bus, signal_number);
        /* Unblock SIGBUS before jumping, because a handler that called ours may have blocked it. */
        (void)pthread_sigmask(SIG_UNBLOCK, &bus, nullptr);
        siglongjmp(guard->jump, 1);
    }
    if (!replaced)
        chain_to(&entry->outer, signal_number, info, context, fault);
}

typedef void bus_handler(int signal_number, siginfo_t *info, void *context);
#define ENTRY(index)                                                                               \
    static void on_bus_##index(int signal_number, siginfo_t *info, void *context)                  \
    {                                                                                              \
        on_bus(&entries[index], signal_number, info, context);                                     \
    }
ENTRY(0)
ENTRY(1)
ENTRY(2)
ENTRY(3)
ENTRY(4)
ENTRY(5)
ENTRY(6)
ENTRY(7)
static bus_handler *const handlers[ENTRIES] = {on_bus_0, on_bus_1, on_bus_2, on_bus_3,
                                               on_bus_4, on_bus_5, on_bus_6, on_bus_7};

static bool is_ours(const struct sigaction *action)
{
    for (unsigned i = 0; i < ENTRIES; i++)
        if ((action->sa_flags & SA_SIGINFO) != 0 && action->sa_sigaction == handlers[i])
            return true;
    return false;
}

static bool same_action(const struct sigaction *one, const struct sigaction *other)
{
    /* On Linux, sa_handler and sa_sigaction are members of one union. */
    return one->sa_flags == other->sa_flags && one->sa_handler == other->sa_handler;
}

/* Finds or allocates the element of `entries` that forwards signals to the handler `outer`. Returns
 * its index, or ENTRIES if all are in use. This function uses no mutex, because a mutex that
 * another thread holds during fork() would stay locked forever in the child. */
static unsigned entry_for(const struct sigaction *outer)
{
    for (unsigned i = 0; i < ENTRIES; i++)
        if (atomic_load(&entries[i].state) == ENTRY_FULL && same_action(&entries[i].outer, outer))
            return i;
    for (unsigned i = 0; i < ENTRIES; i++) {
        int state = ENTRY_FREE;
        if (!atomic_compare_exchange_strong(&entries[i].state, &state, ENTRY_FILLING))
            continue;
        entries[i].outer = *outer;
        atomic_store(&entries[i].state, ENTRY_FULL);
        return i;
    }
    return ENTRIES;
}

/* Makes our handler the current SIGBUS handler. This costs a system call, so use it only on slow
 * paths. */
void mpq_guard_install(void)
{
    struct sigaction now;
    mpq_store(host_page, (uintptr_t)sysconf(_SC_PAGESIZE));
    if (sigaction(SIGBUS, nullptr, &now) != 0)
        return;
    while (!is_ours(&now)) {
        struct sigaction ours, found;
        const unsigned index = entry_for(&now);
        if (index == ENTRIES)
            /* All elements of `entries` are in use, so leave the other library's handler
             * installed. */
            return;
        memset(&ours, 0, sizeof ours);
        ours.sa_sigaction = handlers[index];
        /* SA_NODEFER keeps SIGBUS from staying blocked after the handler jumps out. */
        ours.sa_flags = SA_SIGINFO | SA_NODEFER | SA_ONSTACK;
        sigemptyset(&ours.sa_mask);
        if (sigaction(SIGBUS, &ours, &found) != 0 || same_action(&found, &now))
            return;
        /* Another thread installed a handler in the meantime. Repeat, so that our handler forwards
         * signals to that one. */
        now = found;
    }
}

/* The size of the largest folio, which is a multi-page unit of the page cache. Writing to one byte
 * of a mapped file can require enough free disk space for a whole folio.
 * cli/commands/doctor/space.py uses the same value. */
#define LARGEST_FOLIO (2u << 20)

bool mpq_fail_copy_on_write(struct mpq_queue *queue, mpq_status status, struct mpq_error *error)
{
    if (mpq_filesystem_free_bytes(queue->io, mpq_dir_fd(queue)) >= LARGEST_FOLIO)
        return false;
    mpq_fail(error, status,
             "%s: cannot write to a memory-mapped file: %s. Overwriting a file needs free space if "
             "it shares blocks with a snapshot or a reflink copy. Unacked items stay queued; free "
             "space on the disk, close the queue in every process and open it again",
             queue->path, strerror(ENOSPC));
    if (error != nullptr)
        error->os_errno = ENOSPC;
    return true;
}

mpq_status mpq_fail_truncated(struct mpq_queue *queue, struct mpq_error *error)
{
    struct stat now;
    if (mpq_stat_own_file(queue, "control", queue->control_inode, &now) == 0 &&
        now.st_ino == queue->control_inode && (uint64_t)now.st_size >= queue->control_bytes &&
        mpq_fail_copy_on_write(queue, MPQ_REMOVED, error))
        return MPQ_REMOVED;
    return mpq_fail(
        error, MPQ_REMOVED,
        "%s: the control file was truncated, or its disk failed or is full, while the queue was "
        "open; close the queue in every process, then open it again to rebuild the file",
        queue->path);
}

bool mpq_copy_out(void *to, const void *from, size_t bytes)
{
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        MPQ_GUARD_DISARM(&guard);
        return false;
    }
    MPQ_GUARD_ARM(&guard);
    memcpy(to, from, bytes);
    MPQ_GUARD_DISARM(&guard);
    return true;
}
