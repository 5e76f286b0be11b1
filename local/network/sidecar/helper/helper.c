// The program of the sidecar container. It copies packets between a TUN device and its
// standard streams, and makes the few system calls that the CLI cannot make from outside.
// All decisions are the CLI's; ../link.go describes the frames. It exits when its input ends.
//
// It uses no C library, so that the CLI can carry it for two architectures in a few KiB.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;

#if defined(__x86_64__)
enum {
	READ = 0, WRITE = 1, CLOSE = 3, RT_SIGACTION = 13, IOCTL = 16, PWRITE = 18, SOCKET = 41, CONNECT = 42,
	SHUTDOWN = 48, BIND = 49, LISTEN = 50, SETSOCKOPT = 54, CLONE = 56, FCNTL = 72, FTRUNCATE = 77, FCHOWN = 93,
	UMASK = 95, EXIT_GROUP = 231, OPENAT = 257, MKDIRAT = 258, UNLINKAT = 263, RENAMEAT = 264, PPOLL = 271,
	ACCEPT4 = 288,
};

static long sys(long number, long a, long b, long c, long d, long e) {
	register long r10 __asm__("r10") = d, r8 __asm__("r8") = e;
	__asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8) : "rcx", "r11", "memory");
	return number;
}

__asm__(".globl _start\n_start: call start");
#elif defined(__aarch64__)
enum {
	FCNTL = 25, IOCTL = 29, MKDIRAT = 34, UNLINKAT = 35, RENAMEAT = 38, FTRUNCATE = 46, FCHOWN = 55, OPENAT = 56,
	CLOSE = 57, READ = 63, WRITE = 64, PWRITE = 68, PPOLL = 73, EXIT_GROUP = 94, RT_SIGACTION = 134, UMASK = 166,
	SOCKET = 198, BIND = 200, LISTEN = 201, CONNECT = 203, SETSOCKOPT = 208, SHUTDOWN = 210, CLONE = 220,
	ACCEPT4 = 242,
};

static long sys(long number, long a, long b, long c, long d, long e) {
	register long x8 __asm__("x8") = number, x0 __asm__("x0") = a, x1 __asm__("x1") = b;
	register long x2 __asm__("x2") = c, x3 __asm__("x3") = d, x4 __asm__("x4") = e;
	__asm__ volatile("svc 0" : "+r"(x0) : "r"(x8), "r"(x1), "r"(x2), "r"(x3), "r"(x4) : "memory");
	return x0;
}

__asm__(".globl _start\n_start: bl start");
#endif

// SYS makes a system call with up to five arguments. A failure returns -errno.
#define SYS(...) SYS5(__VA_ARGS__, 0, 0, 0, 0, 0)
#define SYS5(number, a, b, c, d, e, ...) sys(number, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e))

// These are the same on both architectures.
enum {
	STDIN = 0, STDOUT = 1, STDERR = 2, AT_FDCWD = -100, AT_REMOVEDIR = 0x200, F_SETPIPE_SZ = 1031,
	O_RDONLY = 0, O_WRONLY = 1, O_RDWR = 2, O_CREAT = 0100, O_NONBLOCK = 04000,
	EAGAIN = 11, EISDIR = 21, EINVAL = 22, ENOSPC = 28, SIGPIPE = 13, SIGCHLD = 17, SIG_IGN = 1, POLLIN = 1,
	AF_UNSPEC = 0, AF_INET = 2, AF_NETLINK = 16, SOCK_STREAM = 1, SOCK_DGRAM = 2, SHUT_WR = 1,
	IPPROTO_TCP = 6, TCP_NODELAY = 1, NETLINK_ROUTE = 0, NETLINK_SOCK_DIAG = 4,
	TUNSETIFF = 0x400454ca, SIOCGIFINDEX = 0x8933, IFF_TUN = 0x1, IFF_NO_PI = 0x1000,
};

// These must match ../link.go and ../dial.go.
enum { FRAME_PACKET, FRAME_DATA, FRAME_DONE, FRAME_ROUTE, FRAME_DIAG, FRAME_WRITE, FRAME_RENAME, FRAME_MKDIR, FRAME_REMOVE };
enum { HEADER = 4, MAX_PAYLOAD = 128 << 10, RELAY_PORT = 65533 };

// A struct address is a sockaddr_in, with room for a sockaddr_in6.
struct address {
	u16 family, port;
	u8 ip[24];
};

static u8 input[4 * MAX_PAYLOAD], output[4 * MAX_PAYLOAD];
static long input_len, output_len;
static int tun, route, diag;

static u32 get32(const u8 *p) { return p[0] | p[1] << 8 | p[2] << 16 | (u32)p[3] << 24; }

static void put32(u8 *p, u32 n) {
	for (int i = 0; i < 4; i++) p[i] = n >> 8 * i;
}

static long length(const char *s) {
	long n = 0;
	while (s[n]) n++;
	return n;
}

static long write_all(int fd, const void *data, long size) {
	for (const u8 *p = data; size > 0;) {
		long n = SYS(WRITE, fd, p, size);
		if (n < 0) return n;
		p += n, size -= n;
	}
	return 0;
}

// must returns result, or reports its error and exits.
static long must(long result, const char *operation) {
	if (result >= 0) return result;
	char number[4] = {'0' + -result / 100, '0' + -result / 10 % 10, '0' + -result % 10, '\n'};
	int skip = (-result < 100) + (-result < 10);
	write_all(STDERR, operation, length(operation));
	write_all(STDERR, ": errno ", 8);
	write_all(STDERR, number + skip, sizeof number - skip);
	return SYS(EXIT_GROUP, 1);
}

static void flush(void) {
	must(write_all(STDOUT, output, output_len), "write to the CLI");
	output_len = 0;
}

// reserve returns the place for the payload of the next frame, which commit completes.
static u8 *reserve(void) {
	if (output_len + HEADER + MAX_PAYLOAD > (long)sizeof output) flush();
	return output + output_len + HEADER;
}

static void commit(u8 type, long size) {
	put32(output + output_len, size << 8 | type);
	output_len += HEADER + size;
}

static void send_done(long result) {
	put32(reserve(), result);
	commit(FRAME_DONE, 4);
}

// forward sends up to limit waiting datagrams of fd as frames.
static long forward(int fd, u8 type, int limit) {
	while (limit--) {
		long n = SYS(READ, fd, reserve(), MAX_PAYLOAD);
		if (n < 0) return n == -EAGAIN ? 0 : n;
		commit(type, n);
	}
	return 0;
}

// exchange relies on the kernel to produce a netlink response without delay.
static long exchange(int fd, const u8 *request, long size) {
	long n = SYS(WRITE, fd, request, size);
	return n < 0 ? n : forward(fd, FRAME_DATA, 1 << 16);
}

// write_file takes a mode, an offset, a path and the data with which the file then ends.
static long write_file(const u8 *p, long size) {
	const char *path = (const char *)p + 8;
	long offset = get32(p + 4), skip = 8 + length(path) + 1, fd = SYS(OPENAT, AT_FDCWD, path, O_WRONLY | O_CREAT | O_NONBLOCK, get32(p));
	if (fd < 0) return fd;
	long n = SYS(PWRITE, fd, p + skip, size - skip, offset);
	if (n >= 0) n = n < size - skip ? -ENOSPC : SYS(FTRUNCATE, fd, offset + n);
	SYS(CLOSE, fd);
	return n;
}

static long call(u8 type, const u8 *p, long size) {
	switch (type) {
	case FRAME_ROUTE:
		return exchange(route, p, size);
	case FRAME_DIAG:
		return exchange(diag, p, size);
	case FRAME_WRITE:
		return write_file(p, size);
	case FRAME_RENAME:
		return SYS(RENAMEAT, AT_FDCWD, p, AT_FDCWD, p + length((const char *)p) + 1);
	case FRAME_MKDIR:
		return SYS(MKDIRAT, AT_FDCWD, p, 0777);
	case FRAME_REMOVE: {
		long result = SYS(UNLINKAT, AT_FDCWD, p, 0);
		return result == -EISDIR ? SYS(UNLINKAT, AT_FDCWD, p, AT_REMOVEDIR) : result;
	}
	}
	return -EINVAL;
}

// read_frames reads once, and handles the frames that are then complete.
static void read_frames(void) {
	static long start;
	long n = must(SYS(READ, STDIN, input + input_len, sizeof input - input_len), "read from the CLI");
	if (n == 0) SYS(EXIT_GROUP, 0);
	for (input_len += n; input_len - start >= HEADER;) {
		u8 type = input[start], *payload = input + start + HEADER;
		long size = get32(input + start) >> 8;
		if (size > MAX_PAYLOAD) must(-EINVAL, "parse a frame");
		if (input_len - start < HEADER + size) break;
		if (type == FRAME_PACKET)
			SYS(WRITE, tun, payload, size); // a packet may be lost
		else
			send_done(call(type, payload, size));
		start += HEADER + size;
	}
	// Move an incomplete frame only when its end might not fit.
	if (start == input_len || start + HEADER + MAX_PAYLOAD > (long)sizeof input) {
		input_len -= start;
		for (long i = 0; i < input_len; i++) input[i] = input[start + i];
		start = 0;
	}
}

// splice copies between two connections, in one process for each direction, and exits. An
// error resets both, which also wakes the other process.
static void splice(int from, int to) {
	static const struct address nowhere = {.family = AF_UNSPEC};
	const int on = 1;
	long n = SYS(CLONE, SIGCHLD);
	if (n == 0) {
		int other = from;
		from = to, to = other;
	}
	SYS(SETSOCKOPT, to, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
	while (n >= 0 && (n = SYS(READ, from, input, MAX_PAYLOAD)) > 0) n = write_all(to, input, n);
	if (n == 0) {
		SYS(SHUTDOWN, to, SHUT_WR);
	} else {
		SYS(CONNECT, to, &nowhere, sizeof nowhere);
		SYS(CONNECT, from, &nowhere, sizeof nowhere);
	}
	SYS(EXIT_GROUP, 0);
}

// relay connects the CLI to a listener that accepts only connections from its own loopback
// interface. It reads a user ID and an address, answers with an errno in one byte, and exits
// when the connection ends.
static void relay(int conn) {
	struct { u32 uid; struct address to; } request;
	if (SYS(READ, conn, &request, sizeof request) != sizeof request) SYS(EXIT_GROUP, 1); // it is one segment
	long fd = SYS(SOCKET, request.to.family, SOCK_STREAM, 0);
	SYS(FCHOWN, fd, request.uid, -1); // Delve admits only its own user
	u8 error = -(fd < 0 ? fd : SYS(CONNECT, fd, &request.to, sizeof request.to));
	if (write_all(conn, &error, 1) < 0 || error) SYS(EXIT_GROUP, 1);
	splice(conn, fd);
}

static int listen_at(const struct address *address, int flags) {
	int fd = must(SYS(SOCKET, AF_INET, SOCK_STREAM | flags, 0), "create a socket");
	must(SYS(BIND, fd, address, sizeof *address), "bind");
	must(SYS(LISTEN, fd, 4096), "listen");
	return fd;
}

#define PORT(n) ((u16)((n) << 8 | (n) >> 8))

static void serve(void) {
	static struct { char name[16]; int value, unused[5]; } ifreq = {"trivet0", IFF_TUN | IFF_NO_PI, {0}};
	static const struct address relay_address = {AF_INET, PORT(RELAY_PORT), {0}};
	SYS(UMASK, 0);
	SYS(FCNTL, STDIN, F_SETPIPE_SZ, 1 << 20); // only an optimization
	SYS(FCNTL, STDOUT, F_SETPIPE_SZ, 1 << 20);
	tun = must(SYS(OPENAT, AT_FDCWD, "/dev/net/tun", O_RDWR | O_NONBLOCK), "open /dev/net/tun");
	must(SYS(IOCTL, tun, TUNSETIFF, &ifreq), "create a TUN device");
	route = must(SYS(SOCKET, AF_NETLINK, SOCK_DGRAM | O_NONBLOCK, NETLINK_ROUTE), "open rtnetlink");
	diag = must(SYS(SOCKET, AF_NETLINK, SOCK_DGRAM | O_NONBLOCK, NETLINK_SOCK_DIAG), "open sock_diag");
	int listener = listen_at(&relay_address, O_NONBLOCK);
	must(SYS(IOCTL, listener, SIOCGIFINDEX, &ifreq), "find the TUN device");
	send_done(ifreq.value);
	for (;;) {
		flush();
		struct { int fd; short events, ready; } fds[] = {{STDIN, POLLIN, 0}, {tun, POLLIN, 0}, {listener, POLLIN, 0}};
		if (SYS(PPOLL, fds, 3) < 0) continue; // interrupted
		if (fds[0].ready) read_frames();
		must(forward(tun, FRAME_PACKET, 64), "read from the TUN device");
		long conn = fds[2].ready ? SYS(ACCEPT4, listener) : -EAGAIN;
		if (conn < 0) continue;
		if (SYS(CLONE, SIGCHLD) == 0) relay(conn);
		SYS(CLOSE, conn);
	}
}

// start is called by _start, which leaves the stack aligned as a call expects.
__attribute__((used)) void start(void) {
	static const long ignore[4] = {SIG_IGN};
	// This also reaps the orphans of the containers that share the PID namespace.
	SYS(RT_SIGACTION, SIGCHLD, ignore, 0, 8);
	SYS(RT_SIGACTION, SIGPIPE, ignore, 0, 8);
	serve();
}
