/* Takes all the memory that a guest may have, at the first event. */
#include "trivet_guest.h"

#define WASM_PAGE 65536

struct row {
	u32 unused;
};

void on_tick(trivet_time now) {}

void on_event(const void *event, u32 size)
{
	long first = __builtin_wasm_memory_grow(0, 2000);

	for (long at = 0; first >= 0 && at < 2000 * WASM_PAGE; at += 4096)
		*(volatile char *)(first * WASM_PAGE + at) = 1;
	trivet_emit(&(struct row){});
}
