/* config.h - The copy of a queue's options in the control file. */
#ifndef MPQ_SHM_CONFIG_H
#define MPQ_SHM_CONFIG_H

#include "include/layout.h"
#include "include/mpq.h"

/* Copies the options that can change into the control file, where all members read them. */
void mpq_config_store(struct mpq_control *control, const struct mpq_options *options);

#endif
