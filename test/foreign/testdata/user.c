/* The target of user.bpf.c. It ends with its input. */
#include <unistd.h>

/* The kernel does not recognize the start of a function that sets up no frame. */
__attribute__((optimize("O2"), noipa)) long leaf(long n, const char *text)
{
	return n;
}

void first(void)
{
	leaf(1, "one");
}

void second(void)
{
	leaf(2, "two");
}

int main(void)
{
	char c = *(volatile char *)"one"; /* a program cannot read a page that is not mapped yet */

	first();
	second();
	return read(0, &c, 1);
}
