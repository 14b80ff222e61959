-- A wrk script that runs several loads in turn on the same connections, and prints the number of
-- requests of each. servers.py prepends the definitions of `loads` and `seconds`.
--
-- The warm-up is not counted, because wrk can need most of a second for its TLS handshakes. The
-- script ends the run, because a busy machine prolongs the warm-up.
local ffi = require("ffi")
ffi.cdef([[
    typedef struct { long s, ns; } timespec;
    int clock_gettime(int, timespec *), getpid(void), kill(int, int);
]])
local CLOCK_MONOTONIC, SIGINT, WARM_UP_S, WARM_UP_REQUESTS = 1, 2, 1, 500
local time, n, began_s, thread = ffi.new("timespec"), 0, nil, nil
counts = {}

local function now_s()
    ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
    return tonumber(time.s) + tonumber(time.ns) / 1e9
end

function setup(only_thread)
    thread = only_thread
end

function init()
    began_s = now_s() + WARM_UP_S
end

-- wrk calls this function whenever a response has arrived.
function request()
    n = n + 1
    if n == WARM_UP_REQUESTS then
        began_s = math.max(began_s, now_s())
    end
    local load = n < WARM_UP_REQUESTS and 0 or math.floor((now_s() - began_s) / seconds) + 1
    if load > #loads and not counts[load] then
        ffi.C.kill(ffi.C.getpid(), SIGINT)
    end
    counts[load] = (counts[load] or 0) + 1
    return loads[math.max(1, math.min(load, #loads))](n, n % 5000, 1 + n % 900)
end

function done()
    local counted = thread:get("counts")
    for load = 1, #loads do
        io.write(counted[load] or 0, " ")
    end
end
