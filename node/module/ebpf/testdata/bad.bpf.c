/* Programs that no kernel runs, and one that every kernel does. */
#include "trivet.h"

TRIVET_EVENTS(events, 4096);

struct task_struct {
	int tgid;
	int favourite_colour;
} KERNEL;

PROGRAM(fine)
{
	return 0;
}

PROGRAM(reads_nothing)
{
	u32 one = 1;
	u64 *value = bpf_map_lookup_elem(&trivet_counts, &one);

	return *value; /* may be NULL */
}

PROGRAM(reads_beyond)
{
	u32 zero = 0;
	u8 *value = bpf_map_lookup_elem(&trivet_counts, &zero);

	return value ? value[1000] : 0;
}

PROGRAM(has_no_end)
{
	u64 n = bpf_ktime_get_ns();

	for (u32 i = 0; i < 2000000000; i++)
		n = n * 31 + (n >> 7);
	return n;
}

PROGRAM(reads_a_field_that_is_not_there)
{
	return ((struct task_struct *)ctx[0])->favourite_colour;
}
