/* Spends its time in the C library, which has no frame pointers, on behalf of add_prices. */
#include <pthread.h>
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

static void *work(void *unused)
{
	for (;;)
		prices[1] += serve();
	return unused;
}

/* With an argument, the first thread leaves the work to another. */
int main(int argc, char **argv)
{
	pthread_t thread;

	alarm(600);
	if (argc > 1 && pthread_create(&thread, NULL, work, argv) == 0)
		pthread_exit(NULL);
	for (;;)
		prices[1] += serve();
}
