/* names.h - The exact names of the files in a queue directory.
 *
 * Code that deletes or counts directory entries must use these functions to recognize the queue's
 * files, so that unrelated files are left alone. */
#ifndef MPQ_BASE_NAMES_H
#define MPQ_BASE_NAMES_H

enum mpq_name_kind {
    MPQ_NAME_FOREIGN,
    MPQ_NAME_META,
    MPQ_NAME_DATA, /* a segment file, or the file `control`, `cursor` or `keys` */
    MPQ_NAME_FORWARD, /* Python's state file for a forwarder, log writer, inbox or relay */
    MPQ_NAME_NEW_META, /* making-<16 hexadecimal digits>: a new meta file or subdirectory */
    MPQ_NAME_NEW_SEGMENT, /* preparing-<incarnation>-<serial> */
    MPQ_NAME_NEW_DATA, /* control-new, cursor-new or keys-new */
};

enum mpq_name_kind mpq_name_kind(const char *name);
/* Returns true if `name` has the form that the core uses for the files it saves in corrupt/. */
bool mpq_name_is_quarantined(const char *name);

/* Returns true if `name` is that of a byte range in corrupt/, as opposed to a whole segment. */
bool mpq_name_is_quarantined_range(const char *name);

#endif
