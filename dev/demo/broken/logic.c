/* The demo's bad version of the guest of log-patterns. It loads, but crashes on every event. */
#include "trivet_guest.h"

volatile u32 lines, average_size;

void on_event(const void *event, u32 size)
{
	average_size = size / lines++;
}
