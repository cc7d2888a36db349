/* loss_bounds.h - Bounds on lost items, read from the previous control file. */
#ifndef MPQ_RECOVERY_LOSS_BOUNDS_H
#define MPQ_RECOVERY_LOSS_BOUNDS_H

#include "include/mpq.h"
#include "recovery/generations.h"

/* Lifetime totals that control proves, though it is not of this boot or not whole. */
struct mpq_loss_bounds {
    uint64_t accepted; /* items; 0 = nothing is known */
    uint64_t position; /* all before it was accepted since the machine started */
    uint64_t floor, floor_position; /* 0 = as the cursor says */
    uint64_t settled;
    bool settled_known;
};

mpq_status mpq_loss_bounds_read(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                const char *boot_id, struct mpq_loss_bounds *known,
                                struct mpq_error *error);

/* A dry run cannot have them written first: the acks of this boot, as control has them, go into the
 * queue's window. */
mpq_status mpq_loss_bounds_load_acks(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                     const char *boot_id, struct mpq_loss_bounds *known,
                                     struct mpq_error *error);

/* A restore leaves newer segments in place. Those of another epoch do not continue the restored
 * history, and a rebuild would count the sequence numbers in between as lost items. They are moved
 * only if meta and the old control agree on the epoch, and are then removed from `found`. */
mpq_status mpq_quarantine_abandoned(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                    struct mpq_generations *found, struct mpq_error *error);

#endif
