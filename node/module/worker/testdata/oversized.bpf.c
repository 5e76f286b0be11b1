/* A small object that declares a 3 GB global variable. */
#include "trivet.h"

TRIVET_EVENTS(events, 4096);

u8 data[3000000000];

PROGRAM(oversized)
{
	return data[bpf_ktime_get_ns() % sizeof(data)];
}
