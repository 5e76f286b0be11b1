/* target prints code addresses in hexadecimal: a few at the start, and one in reply to
 * each command on standard input. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

void EXPORTED(void) {}
static void hidden(void) {}

int main(void)
{
	char command[16], path[256];

	signal(SIGIO, SIG_IGN); /* keep leases */
	setlinebuf(stdout);
	printf("%p %p\n", EXPORTED, hidden);
	while (scanf("%15s %255s", command, path) == 2) {
		if (!strcmp(command, "exec"))
			return execl(path, path, NULL);
		if (!strcmp(command, "dlopen")) {
			printf("%p\n", dlsym(dlopen(path, RTLD_NOW), "plugin"));
			continue;
		}
		int fd = open(path, O_RDONLY);
		if (!strcmp(command, "lease") && fcntl(fd, F_SETLEASE, F_WRLCK))
			return 1;
		printf("%p\n", mmap(NULL, 4096, PROT_READ | PROT_EXEC, MAP_PRIVATE, fd, 0));
	}
}
