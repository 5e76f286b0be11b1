/* The target of user.bpf.c. It ends with its input. */
#include <unistd.h>

unsigned short semaphore __attribute__((section(".probes")));

/* MARKER is what the macro STAP_PROBE3(shop, order, ...) of sys/sdt.h amounts to. */
#define MARKER(n, text)                                                              \
	asm volatile("1: nop; .pushsection .note.stapsdt, \"\", \"note\"; .balign 4;" \
		     ".4byte 8, 3f - 2f, 3; .asciz \"stapsdt\";"                      \
		     "2: .8byte 1b, 0, semaphore; .asciz \"shop\", \"order\";"        \
		     ".asciz \"-4@%0 8@%1 -8@%2\"; 3: .balign 4; .popsection" ::"m"(n), "r"(text), "n"(-7L))

/* The kernel does not recognize the start of a function that sets up no frame. */
__attribute__((optimize("O2"), noipa)) long leaf(long n, const char *text)
{
	return n;
}

void framed(void) {}

__attribute__((optimize("O2"))) void tail(void)
{
	getpid();
}

void first(void)
{
	leaf(1, "one");
	framed();
	tail();
}

void second(void)
{
	leaf(2, "two");
}

int main(void)
{
	int n = -3;
	char c = *(volatile char *)"one"; /* a program cannot read a page that is not mapped yet */

	first();
	second();
	if (semaphore) {
		MARKER(n, "in memory");
		n = 4;
		MARKER(n, "again");
	}
	return read(0, &c, 1);
}
