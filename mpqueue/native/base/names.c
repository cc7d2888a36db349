/* names.c - Classify directory entries by name.
 *
 * A name that matches no pattern is classified as foreign. Destroying a queue leaves foreign
 * entries alone, except for `corrupt`, `dead` and `destroyed`. Those three belong to the queue, and
 * queue/admin.c removes them by name.
 *
 * I1. A name is classified as a queue file only if all of it matches a pattern. */
#include "base/names.h"

#include <string.h>

/* In a pattern, '#' is a decimal digit, '%' is a hexadecimal digit, and '*' is a decimal number
 * without leading zeros. */
static bool matches(const char *name, const char *pattern)
{
    for (; *pattern != '\0'; pattern++) {
        size_t length;
        if (*pattern == '*')
            length = *name == '0' ? 1 : strspn(name, "0123456789");
        else if (*pattern == '#' || *pattern == '%')
            length =
                (*name >= '0' && *name <= '9') || (*pattern == '%' && *name >= 'a' && *name <= 'f');
        else
            length = *name == *pattern;
        if (length == 0)
            return false;
        name += length;
    }
    return *name == '\0';
}

enum mpq_name_kind mpq_name_kind(const char *name)
{
    static const struct {
        const char *pattern;
        enum mpq_name_kind kind;
    } names[] = {
        {"segment-############", MPQ_NAME_DATA},
        {"meta", MPQ_NAME_META},
        {"control", MPQ_NAME_DATA},
        {"cursor", MPQ_NAME_DATA},
        {"keys", MPQ_NAME_DATA},
        {"forward", MPQ_NAME_FORWARD},
        {"progress", MPQ_NAME_FORWARD},
        {"logd", MPQ_NAME_FORWARD},
        {"listener", MPQ_NAME_FORWARD},
        {"inbox-%%%%%%%%%%%%%%%%", MPQ_NAME_FORWARD},
        {"relay-%%%%%%%%%%%%%%%%", MPQ_NAME_FORWARD},
        {"making-%%%%%%%%%%%%%%%%", MPQ_NAME_NEW_META},
        {"preparing-*-*", MPQ_NAME_NEW_SEGMENT},
        {"control-new", MPQ_NAME_NEW_DATA},
        {"cursor-new", MPQ_NAME_NEW_DATA},
        {"keys-new", MPQ_NAME_NEW_DATA},
    };
    for (size_t i = 0; i < sizeof names / sizeof *names; i++)
        if (matches(name, names[i].pattern))
            return names[i].kind;
    return MPQ_NAME_FOREIGN;
}

bool mpq_name_is_quarantined(const char *name)
{
    return matches(name, "####################-segment-############") ||
           mpq_name_is_quarantined_range(name);
}

bool mpq_name_is_quarantined_range(const char *name)
{
    return matches(name, "####################-segment-############-offset-##########");
}
