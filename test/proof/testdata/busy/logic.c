#include "trivet.h"

#define EXPORT(name) __attribute__((export_name(name), used))

static unsigned char input[1 << 16], output[1 << 16];

EXPORT("trivet_abi") u32 abi(void) { return 1; }
EXPORT("trivet_input") void *input_buffer(u32 size) { return size <= sizeof(input) ? input : 0; }
EXPORT("trivet_output") void *output_buffer(u32 size) { return size <= sizeof(output) ? output : 0; }

/* Consume one event per call, so that the host keeps calling and the fuel limit is never hit. */
EXPORT("trivet_batch") u64 batch(u32 size, u32 count)
{
	for (volatile u32 i = 0; i < 500000; i++)
		;
	return 1ull << 32;
}
