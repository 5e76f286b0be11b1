/*
 * After a line of input, one process sends a request through a fake TLS library and exits. Its
 * connection stays open. Then another process with the same PID names the same session.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <linux/sched.h>
#include <signal.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

static char session[1024];
static int transport = -1;

int SSL_write(void *ssl, const char *data, int size)
{
	write(transport, "\x17\x03\x03\x00\x01x", 6);
	return size;
}

static void request(const char *text)
{
	SSL_write(session, text, strlen(text));
	_exit(0);
}

int main(void)
{
	struct sockaddr_in address = {AF_INET, htons(443), {htonl(INADDR_LOOPBACK)}};
	int listener = socket(AF_INET, SOCK_STREAM, 0), client = socket(AF_INET, SOCK_STREAM, 0);
	pid_t pid;
	struct clone_args again = {.exit_signal = SIGCHLD, .set_tid = (long)&pid, .set_tid_size = 1};

	if (read(0, session, 1) != 1 || bind(listener, (void *)&address, sizeof(address)) || listen(listener, 1) ||
	    connect(client, (void *)&address, sizeof(address)))
		return 1;
	pid = fork();
	if (!pid) {
		transport = client;
		request("GET /real HTTP/1.1\r\n\r\n");
	}
	wait(NULL);
	if (!syscall(SYS_clone3, &again, sizeof(again)))
		request("GET /forged HTTP/1.1\r\n\r\n");
	return wait(NULL) != pid;
}
