-- The operations of `store.Store` on one space, as in `memory.py`. `redis.py` defines the constants in capitals.
-- Redis cannot roll back, so every operation checks before it writes. Times are microseconds on the server's clock.
local nodes = KEYS[1] -- a hash of the nodes by key
local counts = KEYS[2] -- a hash of the links to each node, and of the space's size under 'bytes'
local expiry = KEYS[3] -- a sorted set of the entries
local operation, max_bytes, ttl = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local FIRST = 4 -- of the operation's own arguments
local BATCH = 1000 -- `unpack` is limited by Lua's stack
local SWEEP_BATCH = 128
local time = redis.call('TIME')
local now = time[1] * 1e6 + time[2]

local function size_of(node)
  return NODE_OVERHEAD_BYTES + math.floor(ALLOCATOR_FACTOR * #node)
end

local function append_links(keys, node, max_links)
  for index = 0, math.min(struct.unpack('>I4', node), max_links or math.huge) - 1 do
    keys[#keys + 1] = node:sub(5 + index * KEY_BYTES, 4 + (index + 1) * KEY_BYTES)
  end
  return keys
end

local function in_batches(items, first, last, handle)
  for start = first, last, BATCH do
    handle(start, unpack(items, start, math.min(start + BATCH - 1, last)))
  end
end

-- Returns the bytes that the server uses, and how many it may use before these stores stop writing.
local function memory()
  local info = redis.call('INFO', 'memory')
  local limit = tonumber(info:match('\nmaxmemory:(%d+)')) or 0
  return tonumber(info:match('\nused_memory:(%d+)')) or 0, limit > 0 and MAXMEMORY_SHARE * limit or math.huge
end

local function room_of(used, capacity)
  return ADMISSION_SHARE * capacity - used
end

local function expires_at(name)
  local at = tonumber(redis.call('ZSCORE', expiry, name))
  return at and at > now and at
end

-- The keys expire together after the last entry, in case no router is left to sweep them.
local function extend(call)
  local last = redis.call('ZRANGE', expiry, -1, -1, 'WITHSCORES')[2] or now
  for _, key in ipairs(KEYS) do
    call('PEXPIREAT', key, math.ceil(last / 1e3))
  end
end

-- A server that refuses writes still serves reads.
local function renew(first, last)
  local live = {}
  in_batches(ARGV, first, last, function(start, ...)
    local scores = {}
    for index, at in ipairs(redis.call('ZMSCORE', expiry, ...)) do
      if at and tonumber(at) > now then
        local name = ARGV[start + index - 1]
        live[#live + 1], scores[#scores + 1], scores[#scores + 2] = name, now + ttl, name
      end
    end
    if #scores > 0 then
      redis.pcall('ZADD', expiry, unpack(scores))
    end
  end)
  return live
end

-- Returns the bytes that are freed. A full server accepts ZREM, and after that all of a script's writes.
local function remove(name)
  if redis.call('ZREM', expiry, name) == 0 then
    return 0
  end
  local unlinked, freed = { name }, 0
  while #unlinked > 0 do
    local key = table.remove(unlinked)
    local node = redis.call('HGET', nodes, key)
    redis.call('HDEL', nodes, key)
    freed = freed + size_of(node)
    for _, link in ipairs(append_links({}, node)) do
      if redis.call('HINCRBY', counts, link, -1) == 0 then
        redis.call('HDEL', counts, link)
        unlinked[#unlinked + 1] = link
      end
    end
  end
  if redis.call('HINCRBY', counts, 'bytes', -freed) == 0 then
    redis.call('HDEL', counts, 'bytes')
  end
  return freed
end

local function add(name, new, added, room)
  for key, node in pairs(new) do
    redis.call('HSET', nodes, key, node)
    for _, link in ipairs(append_links({}, node)) do
      redis.call('HINCRBY', counts, link, 1)
    end
  end
  redis.call('ZADD', expiry, now + ttl + 1, name) -- after the entries that were renewed with it
  local held = redis.call('HINCRBY', counts, 'bytes', added)
  local floor = held - SHRINK_FACTOR * added
  room = room - added
  while held > math.max(floor, math.min(max_bytes, ROOM_FACTOR * room)) do
    local oldest = redis.call('ZRANGE', expiry, 0, 0)[1]
    if oldest == name then
      break
    end
    local freed = remove(oldest)
    held, room = held - freed, room + freed
  end
  extend(redis.call)
end

local operations = {}

-- Takes the number of links and the names. Returns keys and nodes in turns.
function operations.read()
  local reply, seen, keys, max_links = {}, {}, renew(FIRST + 1, #ARGV), tonumber(ARGV[FIRST])
  if #keys > 0 then
    extend(redis.pcall)
  end
  while #keys > 0 do
    local level, links = keys, {}
    in_batches(level, 1, #level, function(start, ...)
      for index, node in ipairs(redis.call('HMGET', nodes, ...)) do
        reply[#reply + 1], reply[#reply + 2] = level[start + index - 1], node
        append_links(links, node, max_links)
      end
    end)
    keys, max_links = {}, nil
    for _, link in ipairs(links) do
      if not seen[link] then
        seen[link], keys[#keys + 1] = true, link
      end
    end
  end
  return reply
end

-- Takes whether room is needed, and the names.
function operations.renew()
  local needs_room = ARGV[FIRST] == '1'
  renew(FIRST + 1, #ARGV)
  extend(needs_room and redis.call or redis.pcall) -- fails on a replica, and while the server cannot write its file
  return needs_room and room_of(memory()) <= 0 and FULL
end

function operations.missing()
  local keys = {}
  for index = FIRST, #ARGV do
    if redis.call('HEXISTS', nodes, ARGV[index]) == 0 then
      keys[#keys + 1] = ARGV[index]
    end
  end
  return keys
end

-- Takes the name, the number of entries to renew, their names, and then keys and nodes in turns.
function operations.write()
  local name, last_renewed = ARGV[FIRST], FIRST + 1 + ARGV[FIRST + 1]
  local given, new, added, keys = {}, {}, 0, { name }
  for index = last_renewed + 1, #ARGV, 2 do
    given[ARGV[index]] = ARGV[index + 1]
  end
  while #keys > 0 do
    local key = table.remove(keys)
    if not new[key] and redis.call('HEXISTS', nodes, key) == 0 then
      if not given[key] then
        return 0
      end
      new[key], added = given[key], added + size_of(given[key])
      append_links(keys, given[key])
    end
  end
  local used, capacity = memory()
  if used + added > capacity then
    return FULL
  end
  renew(FIRST + 2, last_renewed)
  add(name, new, added, room_of(used, capacity))
  return 1
end

-- Takes the name, the expected node, and the new one or an empty string.
function operations.swap()
  local name, expected, node = unpack(ARGV, FIRST)
  local at, room = expires_at(name), room_of(memory())
  if at then
    local current = redis.call('HGET', nodes, name)
    if current ~= expected and current ~= node then
      return { current, now + ttl - at }
    end
  elseif node ~= '' and room <= 0 then
    return FULL
  end
  room = room + remove(name)
  if node ~= '' then
    add(name, { [name] = node }, size_of(node), room)
  end
end

function operations.delete()
  remove(ARGV[FIRST])
end

function operations.sweep()
  for _ = 1, SWEEP_BATCH do
    local name, at = unpack(redis.call('ZRANGE', expiry, 0, 0, 'WITHSCORES'))
    if not name or tonumber(at) > now then
      return name and at - now
    end
    remove(name)
  end
  return 0
end

return operations[operation]()
