/* test_encryption_keys.c - Test reading and updating the list of encryption keys in the meta
 * file. */
#include <sys/wait.h>

#include "base/io.h"

#include "fixture.h"

static struct mpq_encryption_key key(uint32_t id)
{
    struct mpq_encryption_key made = {.id = id};
    memset(made.check, (int)id, sizeof made.check);
    return made;
}

static mpq_status add(struct mpq_queue *queue, const struct mpq_encryption_key *newest, uint32_t id)
{
    const struct mpq_call call = FOREVER;
    const struct mpq_encryption_key added = key(id);
    struct mpq_error error;
    const uint8_t mask[MPQ_DEDUP_MASK] = {};
    return mpq_encryption_key_add(queue, newest, &added, mask, &call, &error);
}

static void read_info_ok(const struct fixture *fixture, struct mpq_meta_info *info)
{
    struct mpq_error error;
    CHECK_STATUS(mpq_meta_info_read(fixture->path, info, &error), MPQ_OK, error);
}

static void reading_meta_does_not_create_a_queue(void)
{
    struct fixture fixture;
    struct mpq_meta_info info;
    struct mpq_error error;
    fixture_make(&fixture);
    CHECK_STATUS(mpq_meta_info_read(fixture.path, &info, &error), MPQ_NOT_A_QUEUE, error);
    CHECK(access(fixture.path, F_OK) != 0);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    strcpy(args.options.codec, "json+aes");
    args.given |= MPQ_GIVEN_CODEC;
    struct mpq_queue *queue = open_queue(&args);
    read_info_ok(&fixture, &info);
    CHECK(memcmp(info.uuid, mpq_uuid(queue), 16) == 0);
    CHECK(strcmp(info.codec, "json+aes") == 0);
    CHECK_EQ(info.encryption_key_count, 0);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void add_based_on_a_stale_list_is_rejected(void)
{
    struct fixture fixture;
    struct mpq_meta_info info;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *one = open_queue(&args), *other = open_queue(&args);
    const struct mpq_encryption_key first = key(1), changed = {.id = 1}, second = key(2);
    CHECK(add(one, nullptr, 1) == MPQ_OK);
    CHECK(add(other, nullptr, 2) == MPQ_STALE);
    CHECK(add(other, &changed, 2) == MPQ_STALE);
    CHECK(add(other, &first, 2) == MPQ_OK);
    CHECK(add(one, &first, 3) == MPQ_STALE);
    CHECK(add(one, &second, 3) == MPQ_OK);
    read_info_ok(&fixture, &info);
    CHECK_EQ(info.encryption_key_count, 3);
    for (uint32_t i = 0; i < 3; i++) {
        const struct mpq_encryption_key wanted = key(i + 1);
        CHECK_EQ(info.encryption_keys[i].id, i + 1);
        CHECK(memcmp(info.encryption_keys[i].check, wanted.check, sizeof wanted.check) == 0);
        CHECK(info.encryption_keys[i].since != 0);
    }
    close_queue(other);
    close_queue(one);
    fixture_remove(&fixture);
}

static void oldest_key_is_evicted_at_the_limit(void)
{
    struct fixture fixture;
    struct mpq_meta_info info, open;
    struct mpq_error error;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *queue = open_queue(&args);
    CHECK(add(queue, nullptr, 1) == MPQ_OK);
    for (uint32_t id = 2; id <= MPQ_MAX_ENCRYPTION_KEYS + 3; id++) {
        const struct mpq_encryption_key newest = key(id - 1);
        CHECK(add(queue, &newest, id) == MPQ_OK);
    }
    const struct mpq_call call = FOREVER;
    CHECK_STATUS(mpq_meta_info_get(queue, &open, &call, &error), MPQ_OK, error);
    close_queue(queue);
    read_info_ok(&fixture, &info);
    CHECK_EQ(info.encryption_key_count, MPQ_MAX_ENCRYPTION_KEYS);
    CHECK_EQ(info.encryption_keys[0].id, 4);
    CHECK_EQ(info.encryption_keys[MPQ_MAX_ENCRYPTION_KEYS - 1].id, MPQ_MAX_ENCRYPTION_KEYS + 3);
    CHECK(memcmp(info.encryption_keys, open.encryption_keys, sizeof info.encryption_keys) == 0);
    fixture_remove(&fixture);
}

static bool exit_at_sync;
static int syncs;

static int tracked_sync(mpq_io *io, int fd)
{
    (void)io;
    (void)fd;
    if (exit_at_sync)
        _exit(0);
    syncs++;
    return 0;
}

static void the_key_of_a_killed_process_is_synced_before_it_is_used(void)
{
    struct fixture fixture;
    struct mpq_meta_info info;
    struct mpq_error error;
    const struct mpq_call call = FOREVER;
    fixture_make(&fixture);
    struct mpq_io table = mpq_io_system;
    table.datasync = tracked_sync;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    syncs = 0;
    CHECK_STATUS(mpq_meta_info_get(queue, &info, &call, &error), MPQ_OK, error);
    CHECK(syncs == 0);
    const pid_t child = fork();
    if (child == 0) {
        struct mpq_queue *own = open_queue(&args);
        exit_at_sync = true;
        (void)add(own, nullptr, 1);
        _exit(1);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
    CHECK_STATUS(mpq_meta_info_get(queue, &info, &call, &error), MPQ_OK, error);
    CHECK_EQ(info.encryption_key_count, 1);
    CHECK(syncs == 1);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(the_key_of_a_killed_process_is_synced_before_it_is_used);
    RUN(reading_meta_does_not_create_a_queue);
    RUN(add_based_on_a_stale_list_is_rejected);
    RUN(oldest_key_is_evicted_at_the_limit);
    return 0;
}
