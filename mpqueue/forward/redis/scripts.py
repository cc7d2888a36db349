"""The Lua scripts with which the Redis sink writes to a stream.

A Lua script writes each batch and stops at the first rejected entry. A pipeline could leave a gap,
because at its memory limit Redis may reject one entry and accept a later one.

The script first checks that the stream ends at the expected id. Behind a proxy, the connection can
stay open during a failover to a server that has lost entries. Without the check, the next write
would move the last id past those entries, and their loss would go unnoticed.

The script records the batch's last id in its second key, `mpq-omitted:{STREAM}:last`, so that the
sink can tell its own entries from those of other clients. That key also gets the enqueue time of
the last record, which distinguishes two items with the same offset even after the entry has been
trimmed.

The script updates the second key last, because XADD can still fail after the stream's end has been
checked. For example, another client may have added an entry and deleted it again. The check can
overlook that entry, but Redis does not let the batch reuse its id. If the second key already had
the batch's last id, the sink could conclude that the rejected batch was stored.
"""

ADD = """
local last = '0-0'
-- XINFO is the last resort, because it copies the first entry, which can be large.
local newest = redis.pcall('XREVRANGE', KEYS[1], '+', ARGV[1], 'COUNT', 1)[1]
if newest then
    last = newest[1]
elseif redis.call('EXISTS', KEYS[1]) == 1 then
    local facts = redis.call('XINFO', 'STREAM', KEYS[1])
    for i = 1, #facts, 2 do
        if facts[i] == 'last-generated-id' then last = facts[i + 1] end
    end
end
if last ~= ARGV[1] then
    local facts, writer = redis.pcall('XINFO', 'STREAM', KEYS[2]), ''
    for i = 1, #facts, 2 do
        local entry = facts[i] == 'last-entry' and facts[i + 1]
        if entry and entry[2][2] == last then writer = ' (a forwarded item)' end
    end
    local found = 'ERR the stream ends at ' .. last .. writer
    return redis.error_reply(found .. ' instead of ' .. ARGV[1])
end
for i = 3, #ARGV, 3 do
    if ARGV[i + 2] == '' then
        redis.call('XADD', KEYS[1], ARGV[i], 'd', ARGV[i + 1])
    else
        redis.call('XADD', KEYS[1], ARGV[i], 'd', ARGV[i + 1], 'h', ARGV[i + 2])
    end
end
redis.call('XADD', KEYS[2], 'MAXLEN', 1, '*', 'id', ARGV[#ARGV - 2], 'time', ARGV[2])
return (#ARGV - 2) / 3
"""
PROBE = "return redis.call('XADD', KEYS[1], 'probe', 'd', '')"
"""A script that tests whether the stream is writable, without adding an entry.

Its write passes all of the server's other checks and then fails because its id is invalid.
"""
