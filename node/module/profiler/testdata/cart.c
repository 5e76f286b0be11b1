/* Spends its time in the C library, which has no frame pointers, on behalf of add_prices. */
#include <string.h>
#include <unistd.h>

static char prices[1 << 20], copy[1 << 20];
static volatile size_t count = sizeof(prices);

__attribute__((noinline)) static int add_prices(void)
{
	memmove(copy, prices, count);
	return copy[count - 1];
}

__attribute__((noinline)) static int serve(void)
{
	return 2 * add_prices();
}

int main(void)
{
	alarm(600);
	for (;;)
		prices[1] += serve();
}
