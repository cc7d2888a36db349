/* semaphore.c - Attach the named POSIX semaphore on which waiters for the header lock sleep.
 *
 * The semaphore can be deleted and created again while the queue is open, so its name does not
 * identify it. Its identity is the device and inode of its file.
 *
 * I1. A handle closes its semaphore if the control file records the identity of a different one.
 * I2. A handle without a semaphore sets futex_fallback, so that a member that wakes a waiter for
 *     the header lock also wakes the futex on which that handle sleeps. */
#include "shm/semaphore.h"

#include "shm/handle.h"

/* Sets *word to `mine` if it is 0. Returns true if it now equals `mine`. */
static bool set_or_match(_Atomic uint64_t *word, uint64_t mine)
{
    uint64_t found = 0;
    return atomic_compare_exchange_strong(word, &found, mine) || found == mine;
}

/* Returns false if the other members use a different semaphore from this handle's. The first member
 * records its semaphore's device and inode in the control file, and later members compare theirs
 * with it.
 *
 * The two values are stored separately, and the first member may die after storing only the device.
 * The next member then stores the inode, but only if its own device matches. The stored pair thus
 * always describes one semaphore. */
static bool semaphore_is_shared(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    return queue->semaphore_inode == 0 ||
           (set_or_match(&control->semaphore_device, queue->semaphore_device) &&
            set_or_match(&control->semaphore_inode, queue->semaphore_inode));
}

void mpq_semaphore_verify(struct mpq_queue *queue)
{
    if (queue->semaphore != nullptr && !semaphore_is_shared(queue)) {
        queue->io->sem_close(queue->io, queue->semaphore);
        queue->semaphore = nullptr;
        mpq_event_post(queue, MPQ_EVENT_NO_SEMAPHORE);
    }
    if (queue->semaphore == nullptr)
        mpq_store(queue->control->futex_fallback, 1);
}

void mpq_semaphore_open(struct mpq_queue *queue, const char *semaphore_name)
{
    if (semaphore_name != nullptr && queue->semaphore == nullptr)
        queue->semaphore = queue->io->sem_open(queue->io, semaphore_name);
    if (queue->semaphore == nullptr)
        mpq_event_post(queue, MPQ_EVENT_NO_SEMAPHORE);
    mpq_semaphore_verify(queue);
}

void mpq_semaphore_set_identity(struct mpq_queue *queue, uint64_t device, uint64_t inode)
{
    queue->semaphore_device = device;
    queue->semaphore_inode = inode;
    mpq_semaphore_verify(queue);
}
