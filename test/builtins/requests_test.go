//go:build e2e

package builtins

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
	"unsafe"

	"github.com/miekg/dns"
	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/node/module/instance"
	"trivet/node/traffic/sourceip"
	"trivet/rowset"
	"trivet/test/kit/wait"
)

const (
	okResponse     = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
	requestColumns = "side route status outcome"
)

func get(path string) string { return "GET " + path + " HTTP/1.1\r\nHost: shop\r\n\r\n" }

// loadRequests returns the module with its defaults, which read no TLS.
func loadRequests(t *testing.T, params ...string) *modbundle.Bundle {
	t.Helper()
	return loadModule(t, "requests", params...)
}

// forEachHook runs test with the programs that the kernel prefers, and with those for old kernels.
func forEachHook(t *testing.T, test func(*testing.T, *modbundle.Bundle)) {
	t.Run("default", func(t *testing.T) { test(t, loadRequests(t)) })
	if os.Getenv("TRIVET_VM") != "" {
		return // its kernel is an old one
	}
	t.Run("sys_exit", func(t *testing.T) {
		b := loadRequests(t)
		b.Manifest.Programs = slices.DeleteFunc(b.Manifest.Programs, func(p modbundle.Program) bool { return p.Name == "on_transfer" })
		for i := range b.Manifest.Programs {
			b.Manifest.Programs[i].FallbackFor = ""
		}
		test(t, b)
	})
}

// traceSelf starts b for this process. Its tests must not run in parallel with others.
func traceSelf(t *testing.T, b *modbundle.Bundle) recording {
	t.Helper()
	b.Manifest.Params["pid"] = modbundle.Literal(fmt.Sprint(os.Getpid()))
	return startModule(t, b, "pid", uint64(os.Getpid()))
}

// A socket is a blocking TCP socket.
type socket struct {
	t  *testing.T
	fd int
}

func (s *sandbox) newSocket(ip string, port int) (*socket, unix.Sockaddr) {
	s.t.Helper()
	addr := netip.MustParseAddr(ip)
	family, address := unix.AF_INET6, unix.Sockaddr(&unix.SockaddrInet6{Addr: addr.As16(), Port: port})
	if addr.Is4() {
		family, address = unix.AF_INET, &unix.SockaddrInet4{Addr: addr.As4(), Port: port}
	}
	out := &socket{t: s.t}
	must(s.t, s.net.NS.Do(func() (err error) {
		out.fd, err = unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		return err
	}))
	s.t.Cleanup(out.close)
	must(s.t, unix.SetsockoptInt(out.fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1))
	must(s.t, unix.SetsockoptInt(out.fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 4<<20))
	must(s.t, unix.SetsockoptInt(out.fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, 4<<20))
	must(s.t, unix.SetsockoptInt(out.fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1))
	return out, address
}

// connect returns both ends of a connection from port+1 to port.
func (s *sandbox) connect(ip string, port, backlog int) (client, server *socket) {
	s.t.Helper()
	listener, address := s.newSocket(ip, port)
	defer listener.close()
	must(s.t, unix.Bind(listener.fd, address))
	must(s.t, unix.Listen(listener.fd, backlog))
	client, local := s.newSocket(ip, port+1)
	must(s.t, unix.Bind(client.fd, local))
	must(s.t, unix.Connect(client.fd, address))
	fd, _, err := unix.Accept4(listener.fd, unix.SOCK_CLOEXEC)
	must(s.t, err)
	server = &socket{s.t, fd}
	s.t.Cleanup(server.close)
	return client, server
}

func (s *socket) close() {
	if s.fd >= 0 {
		must(s.t, unix.Close(s.fd))
		s.fd = -1
	}
}

func (s *socket) reset() {
	must(s.t, unix.SetsockoptLinger(s.fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}))
	s.close()
}

// A mover makes a system call for the start of b, and returns the bytes that it moved.
type mover func(fd int, b []byte) (int, error)

func (s *socket) move(call mover, b []byte) {
	s.t.Helper()
	for len(b) > 0 {
		n, err := call(s.fd, b)
		if n <= 0 {
			s.t.Fatalf("moved %d bytes: %v", n, err)
		}
		b = b[n:]
	}
}

// pass writes text to s and reads it from peer.
func (s *socket) pass(peer *socket, text string) {
	s.t.Helper()
	s.move(unix.Write, []byte(text))
	peer.move(unix.Read, make([]byte, len(text)))
}

func exchange(client, server *socket, path string) {
	client.pass(server, get(path))
	server.pass(client, okResponse)
}

// onBothSides returns the rows of successful requests.
func onBothSides(routes ...string) (rows []string) {
	for _, route := range routes {
		rows = append(rows, "client "+route+" 200 ok", "server "+route+" 200 ok")
	}
	return rows
}

// scatter splits b into buffers of one byte, with an empty one among them.
func scatter(b []byte) [][]byte {
	return slices.Insert(slices.Collect(slices.Chunk(b, 1)), 1, []byte{})
}

// A batchMessage is a struct mmsghdr.
type batchMessage struct {
	header unix.Msghdr
	length uint32
}

// moveBatch returns a mover for sendmmsg or recvmmsg with messages of ten bytes.
func moveBatch(number uintptr) mover {
	return func(fd int, b []byte) (total int, err error) {
		var batch []batchMessage
		for part := range slices.Chunk(b, 10) {
			batch = append(batch, batchMessage{header: unix.Msghdr{Iov: &unix.Iovec{Base: &part[0], Len: uint64(len(part))}, Iovlen: 1}})
		}
		n, _, errno := unix.Syscall6(number, uintptr(fd), uintptr(unsafe.Pointer(&batch[0])), uintptr(len(batch)), 0, 0, 0)
		if errno != 0 {
			return 0, errno
		}
		for _, m := range batch[:n] {
			total += int(m.length)
		}
		return total, nil
	}
}

func receiveWith(flags int) mover {
	return func(fd int, b []byte) (int, error) {
		n, _, err := unix.Recvfrom(fd, b, flags)
		return n, err
	}
}

// writeAsync writes with io_submit, whose buffers the module does not know.
func writeAsync(fd int, b []byte) (int, error) {
	var context uintptr
	if _, _, errno := unix.Syscall(unix.SYS_IO_SETUP, 1, uintptr(unsafe.Pointer(&context)), 0); errno != 0 {
		return 0, errno
	}
	defer unix.Syscall(unix.SYS_IO_DESTROY, context, 0, 0) //nolint:errcheck // the write is synchronous
	var pinner runtime.Pinner
	defer pinner.Unpin()
	pinner.Pin(&b[0])
	const opcodeWrite = 1
	block := &[8]uint64{2: opcodeWrite | uint64(fd)<<32, 3: uint64(uintptr(unsafe.Pointer(&b[0]))), 4: uint64(len(b))} // struct iocb
	if _, _, errno := unix.Syscall(unix.SYS_IO_SUBMIT, context, 1, uintptr(unsafe.Pointer(&block))); errno != 0 {
		return 0, errno
	}
	return len(b), nil
}

// The cases share a module, because an emulated CPU needs 20 seconds to load it.
func TestRequests(t *testing.T) {
	forEachHook(t, func(t *testing.T, b *modbundle.Bundle) {
		client, server := newSandbox(t).connect("::1", 70, 1)
		exchange(client, server, "/before")
		pod := newSandbox(t)
		pod.net.AddAddress(t, "lo", netip.MustParsePrefix("192.0.2.1/32"))
		pod.net.AddAddress(t, "lo", netip.MustParsePrefix("2001:db8::1/128"))
		oldProxy, oldApp := pod.connect("192.0.2.1", 70, 1)
		module := traceSelf(t, b)
		t.Run("proxy", func(t *testing.T) {
			rows := since(t, module)
			pod.t = t
			exchange(oldProxy, oldApp, "/old")
			pod.relay("trivet-traffic", "192.0.2.1:80", "198.51.100.7:1234", "/four")
			pod.relay("trivet-traffic", "[2001:db8::1]:81", "[2001:db8::7]:1234", "/six")
			pod.relay("impostor", "192.0.2.1:82", "198.51.100.7:1234", "/impostor")
			wantRows(t, where(rows(), "side", "server"), "route peer_address", "/old -", "/four 198.51.100.7", "/six 2001:db8::7", "/impostor 192.0.2.1")
		})
		t.Run("old connection", func(t *testing.T) {
			rows := since(t, module)
			client.t, server.t = t, t
			exchange(client, server, "/old")
			client.close()
			server.close()
			wantRows(t, rows(), requestColumns, onBothSides("/old")...)
		})
		t.Run("calls", func(t *testing.T) { testCalls(t, module) })
		t.Run("large transfers", func(t *testing.T) { testLargeTransfers(t, module) })
		t.Run("life cycle", func(t *testing.T) { testLifeCycle(t, module) })
		t.Run("unconnected DNS", func(t *testing.T) { testUnconnectedDNS(t, module) })
	})
}

// relay sends a request to app as the node's proxy does, from a process with the given name.
func (s *sandbox) relay(command, app, caller, path string) {
	s.t.Helper()
	to := netip.MustParseAddrPort(app)
	listener, address := s.newSocket(to.Addr().String(), int(to.Port()))
	must(s.t, unix.Bind(listener.fd, address))
	must(s.t, unix.Listen(listener.fd, 1))
	client, local := s.newSocket(to.Addr().String(), int(to.Port())+1000)
	must(s.t, unix.Bind(client.fd, local))
	fd, err := unix.Dup(client.fd)
	must(s.t, err)
	file := os.NewFile(uintptr(fd), "proxy")
	defer file.Close()
	raw, err := file.SyscallConn()
	must(s.t, err)

	const nameFile = "/proc/self/comm"
	name := strings.TrimSpace(readFile(s.t, nameFile))
	must(s.t, os.WriteFile(nameFile, []byte(command), 0))
	err = sourceip.Announce(raw, to, netip.MustParseAddrPort(caller))
	must(s.t, errors.Join(err, os.WriteFile(nameFile, []byte(name), 0)))

	fd, _, err = unix.Accept4(listener.fd, unix.SOCK_CLOEXEC)
	must(s.t, err)
	server := &socket{s.t, fd}
	defer server.close()
	exchange(client, server, path)
}

// since returns a function that returns the rows of all events between the two calls.
func since(t *testing.T, module recording) func() []row {
	t.Helper()
	client, server := newSandbox(t).connect("127.0.0.1", 80, 1)
	// Events are decoded in order, so a marker's rows follow those of all earlier events.
	catchUp := func() []row {
		count := func() int { return len(where(module.rows(), "route", "/marker")) }
		want := count() + 2
		exchange(client, server, "/marker")
		wait.Until(t, "the marker has its rows", func() bool { return count() == want })
		return module.rows()
	}
	first := len(catchUp())
	return func() []row {
		return slices.DeleteFunc(slices.Clone(catchUp()[first:]), func(r row) bool { return r["route"] == "/marker" })
	}
}

// skipInVM skips a test that is slow under emulation and does not depend on the kernel's version.
func skipInVM(t *testing.T) {
	t.Helper()
	if os.Getenv("TRIVET_VM") != "" {
		t.Skip("SKIP reason: too slow for an emulated CPU")
	}
}

func testCalls(t *testing.T, module recording) {
	calls := map[string]struct{ send, receive mover }{
		"write": {unix.Write, unix.Read},
		"split": {
			func(fd int, b []byte) (int, error) { return unix.Write(fd, b[:min(len(b), 20)]) },
			func(fd int, b []byte) (int, error) { return unix.Read(fd, b[:1]) },
		},
		"send-to": {func(fd int, b []byte) (int, error) { return len(b), unix.Send(fd, b, 0) }, receiveWith(0)},
		"peek": {unix.Write, func(fd int, b []byte) (int, error) {
			_, _ = receiveWith(unix.MSG_PEEK)(fd, b)
			return unix.Read(fd, b)
		}},
		"write-vector": {
			func(fd int, b []byte) (int, error) { return unix.Writev(fd, scatter(b)) },
			func(fd int, b []byte) (int, error) { return unix.Readv(fd, append(scatter(b), []byte(okResponse))) },
		},
		"gather": {
			func(fd int, b []byte) (int, error) { return unix.Writev(fd, [][]byte{b[:5], nil, b[5:12], b[12:]}) },
			func(fd int, b []byte) (int, error) { return unix.Readv(fd, [][]byte{b[:1], b[1:], make([]byte, 9)}) },
		},
		"write-at": {
			func(fd int, b []byte) (int, error) { return unix.Pwritev2(fd, scatter(b), -1, 0) },
			func(fd int, b []byte) (int, error) { return unix.Preadv2(fd, scatter(b), -1, 0) },
		},
		"sendmsg": {
			func(fd int, b []byte) (int, error) { return unix.SendmsgBuffers(fd, scatter(b), nil, nil, 0) },
			func(fd int, b []byte) (int, error) {
				n, _, _, _, err := unix.RecvmsgBuffers(fd, scatter(b), nil, 0)
				return n, err
			},
		},
		"send-batch": {moveBatch(unix.SYS_SENDMMSG), moveBatch(unix.SYS_RECVMMSG)},
	}
	s := newSandbox(t)
	rows, start := since(t, module), time.Now()
	var want []string
	for _, ip := range []string{"127.0.0.2", "::1"} {
		// Without a backlog, only the handshake tells which side is the server.
		client, server := s.connect(ip, 80, 0)
		for name, c := range calls {
			request := get("/" + name)
			client.move(c.send, []byte(request))
			server.move(c.receive, make([]byte, len(request)))
			server.move(c.send, []byte(okResponse))
			client.move(c.receive, make([]byte, len(okResponse)))
			common := fmt.Sprint("/", name, " 200 ok ", len(request), len(okResponse), " ", ip)
			want = append(want, "client "+common+" 80", "server "+common+" 81")
		}
	}
	wantRows(t, rows(), requestColumns+" request_bytes response_bytes peer_address peer_port", want...)
	wantDistinct(t, rows(), "protocol operation tls weight", "http GET false 1")
	wantLatencies(t, rows(), start)
}

func testLargeTransfers(t *testing.T, module recording) {
	const size = 1 << 20
	header, body := fmt.Sprintf("HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n", size), make([]byte, size)
	s := newSandbox(t)
	name := filepath.Join(s.dir, "body")
	must(t, os.WriteFile(name, body, 0o600))
	file, err := os.Open(name)
	must(t, err)
	defer file.Close()
	var pipe [2]int
	must(t, unix.Pipe2(pipe[:], unix.O_CLOEXEC))
	defer unix.Close(pipe[0])
	defer unix.Close(pipe[1])
	// splice moves data from one descriptor to another through the pipe.
	splice := func(from int, offset *int64, to, limit int) (int, error) {
		n, err := unix.Splice(from, offset, pipe[1], nil, min(limit, 32<<10), 0)
		if err == nil {
			_, err = unix.Splice(pipe[0], nil, to, nil, int(n), 0)
		}
		return int(n), err
	}
	null, err := os.OpenFile(filepath.Join(s.dir, "sink"), os.O_WRONLY|os.O_CREATE, 0o600)
	must(t, err)
	defer null.Close()

	rows := since(t, module)
	var want []string
	port := 80
	for name, c := range map[string]struct{ send, receive mover }{
		"write":    {unix.Write, unix.Read},
		"discard":  {unix.Write, receiveWith(unix.MSG_TRUNC)},
		"sendfile": {func(fd int, b []byte) (int, error) { return unix.Sendfile(fd, int(file.Fd()), new(int64), len(b)) }, unix.Read},
		"splice": {
			func(fd int, b []byte) (int, error) { return splice(int(file.Fd()), new(int64), fd, len(b)) },
			func(fd int, b []byte) (int, error) { return splice(fd, nil, int(null.Fd()), len(b)) },
		},
	} {
		// No later event on the connection helps to find the end of the body.
		client, server := s.connect("127.0.0.1", port, 1)
		port += 2
		client.pass(server, get("/"+name))
		server.pass(client, header)
		server.move(c.send, body)
		client.move(c.receive, body)
		for _, row := range onBothSides("/" + name) {
			want = append(want, fmt.Sprint(row, " ", len(header)+size))
		}
	}
	const pipelined = 1000
	client, server := s.connect("127.0.0.1", port, 1)
	client.pass(server, strings.Repeat(get("/many"), pipelined))
	server.pass(client, strings.Repeat(okResponse, pipelined))
	for _, row := range slices.Repeat(onBothSides("/many"), pipelined) {
		want = append(want, fmt.Sprint(row, " ", len(okResponse)))
	}
	wantRows(t, rows(), requestColumns+" response_bytes", want...)
}

func testLifeCycle(t *testing.T, module recording) {
	s := newSandbox(t)
	rows := since(t, module)
	var want []string

	// The same ports, and soon the same kernel memory, serve one connection after another.
	for name, end := range map[string]func(client, server *socket){
		"/client-resets": func(client, server *socket) { client.reset(); server.close() },
		"/server-resets": func(client, server *socket) { server.reset(); client.close() },
		"/client-closes": func(client, server *socket) { client.close(); server.reset() },
		"/server-closes": func(client, server *socket) { server.close(); client.reset() },
	} {
		client, server := s.connect("127.0.0.1", 80, 1)
		exchange(client, server, "/first")
		client.pass(server, get(name))
		end(client, server)
		want = append(append(want, onBothSides("/first")...), "client "+name+" - unanswered", "server "+name+" - unanswered")
	}

	// The connection is over before the client reads a response that has no length.
	client, server := s.connect("127.0.0.1", 90, 1)
	client.pass(server, get("/half-closed"))
	must(t, unix.Shutdown(client.fd, unix.SHUT_WR))
	const response = "HTTP/1.0 200 OK\r\n\r\nok"
	server.move(unix.Write, []byte(response))
	server.close()
	client.move(unix.Read, make([]byte, len(response)))
	client.close()
	wantRows(t, rows(), requestColumns, append(want, onBothSides("/half-closed")...)...)
}

func TestRequestsProcesses(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.serveDNS()
	rows := startModule(t, loadRequests(t), "cgroup", s.cgroupID).stop
	parent, resolver := s.run(activity, "http", "activity"), s.run(activity, "resolve", "shop.test.")
	connects := s.run(activity, "connect")
	s.run(activity, "http", "trivet-traffic")
	impostors := []int{s.run(activity, "impostor", "user"), s.run(activity, "impostor", "namespace")}

	for _, pid := range append(impostors, parent) {
		wantRows(t, where(rows(), "pid", pid), requestColumns, "client /forked 200 ok", "server /exit - unanswered")
	}
	var want []string
	for _, command := range []string{"activity", "trivet-traffic", "trivet-traffic"} {
		for _, row := range append(onBothSides("/forked"), "client /exit - unanswered", "server /exit - unanswered") {
			want = append(want, command+" "+row)
		}
	}
	wantRows(t, where(rows(), "protocol", "http"), "command "+requestColumns, want...)
	wantRows(t, where(rows(), "pid", resolver), "protocol operation peer_address peer_port "+requestColumns,
		"dns A 127.0.0.1 53 client shop.test NOERROR ok", "dns AAAA 127.0.0.1 53 client shop.test NOERROR ok")
	wantRows(t, where(rows(), "pid", connects), "protocol operation peer_address peer_port status",
		"tcp connect 127.0.0.3 81 ECONNREFUSED", "tcp connect ::1 80 ECANCELED", "tcp connect ::1 80 ETIMEDOUT", "tcp connect 127.0.0.1 80 EADDRNOTAVAIL")
}

func testUnconnectedDNS(t *testing.T, module recording) {
	s := newSandbox(t)
	s.serveDNS()
	rows := since(t, module)
	var conn *net.UDPConn
	must(t, s.net.NS.Do(func() (err error) {
		conn, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 1000})
		return err
	}))
	defer conn.Close()
	var batch []ipv4.Message
	for _, name := range []string{"shop.test.", "missing.test."} {
		query, err := new(dns.Msg).SetQuestion(name, dns.TypeA).Pack()
		must(t, err)
		for _, port := range []int{53, 54} {
			batch = append(batch, ipv4.Message{Buffers: [][]byte{query[:14], query[14:]}, Addr: &net.UDPAddr{IP: net.IP{127, 0, 0, 1}, Port: port}})
		}
	}
	_, err := ipv4.NewPacketConn(conn).WriteBatch(batch, 0)
	must(t, err)
	for _, flags := range []int{unix.MSG_PEEK, 0, 0} {
		_, err = ipv4.NewPacketConn(conn).ReadBatch([]ipv4.Message{{Buffers: [][]byte{make([]byte, 512)}}}, flags)
		must(t, err)
	}
	// The server's send may still be under way.
	wait.Until(t, "both sides have their rows", func() bool { return len(rows()) >= 4 })
	wantRows(t, rows(), "side route status peer_address peer_port",
		"client shop.test NOERROR 127.0.0.1 53", "client missing.test NXDOMAIN 127.0.0.1 53",
		"server shop.test NOERROR 127.0.0.1 1000", "server missing.test NXDOMAIN 127.0.0.1 1000")
}

// A response that the module misses must not be taken for that of another request, or for none.
func TestRequestsLoss(t *testing.T) {
	forEachHook(t, func(t *testing.T, b *modbundle.Bundle) {
		s := newSandbox(t)
		b.Manifest.Maps = map[string]modbundle.MapSize{"events": {Entries: 16 << 10}}
		module := traceSelf(t, b)
		tooLarge := "HTTP/1.1 500 Oops\r\nContent-Length: 5000\r\n\r\n" + strings.Repeat("x", 5000)
		client, server := s.connect("127.0.0.1", 80, 1)
		client.pass(server, get("/lost"))
		server.pass(client, tooLarge)
		exchange(client, server, "/unsure") // the decoder needs a turn to find its place
		exchange(client, server, "/next")

		client.pass(server, get("/async"))
		server.move(writeAsync, []byte(okResponse))
		client.move(unix.Read, make([]byte, len(okResponse)))
		exchange(client, server, "/unsure") // with sys_exit, only its response reveals the gap
		exchange(client, server, "/unsure")
		exchange(client, server, "/unsure")
		exchange(client, server, "/next")

		client.pass(server, get("/last"))
		server.pass(client, tooLarge)
		client.close()
		server.close()
		rows := slices.DeleteFunc(module.stop(), func(r row) bool { return r["route"] == "/unsure" })
		wantRows(t, rows, requestColumns, append(onBothSides("/next", "/next"),
			"client /lost lost undecoded", "server /lost lost undecoded", "client /last lost undecoded", "server /last lost undecoded",
			"client /async 200 ok", "server /async lost undecoded")...)
		if got := module.Counters().Dropped; got != 4 {
			t.Errorf("%d events are counted as dropped, want 4", got)
		}
	})
}

func TestRequestsUndecoded(t *testing.T) {
	skipInVM(t)
	s := newSandbox(t)
	module := traceSelf(t, loadRequests(t))
	client, server := s.connect("127.0.0.1", 80, 1)
	noise, total := strings.Repeat("\xfe", 1000), uint64(0)
	wait.Until(t, "the programs omit the connection's events", func() bool {
		const calls = 1000
		before := module.Counters().Produced
		for range calls {
			client.pass(server, noise)
			total += uint64(len(noise))
		}
		return module.Counters().Produced-before < calls
	})
	client.close()
	server.close()
	var counted uint64
	for _, r := range module.stop() {
		counted += r["request_bytes"].(uint64)
	}
	if counted != 2*total {
		t.Errorf("the rows count %d bytes of requests, want %d", counted, 2*total)
	}
	wantDistinct(t, module.stop(), "side protocol outcome latency", "client unknown undecoded -", "server unknown undecoded -")
}

// A kernel without MPTCP makes an ordinary connection.
func TestRequestsAcceptedMultipath(t *testing.T) {
	skipInVM(t)
	s := newSandbox(t)
	module := traceSelf(t, loadRequests(t))
	must(t, s.net.NS.Do(func() error {
		var config net.ListenConfig
		var dialer net.Dialer
		config.SetMultipathTCP(true)
		dialer.SetMultipathTCP(true)
		listener, err := config.Listen(t.Context(), "tcp", "127.0.0.1:80")
		if err != nil {
			return err
		}
		defer listener.Close()
		client, err := dialer.Dial("tcp", "127.0.0.1:80")
		if err != nil {
			return err
		}
		defer client.Close()
		server, err := listener.Accept()
		if err != nil {
			return err
		}
		defer server.Close()
		_, err = server.Write([]byte("hello"))
		return err
	}))
	wantDistinct(t, module.stop(), "side", "server")
}

// Turns are timed also on an old connection, and after the programs have stopped copying its data.
func TestRequestsTurns(t *testing.T) {
	skipInVM(t)
	forEachHook(t, func(t *testing.T, b *modbundle.Bundle) {
		client, server := newSandbox(t).connect("127.0.0.1", 80, 1)
		module := traceSelf(t, b)
		record := "\x17\x03\x03\x00\xc8" + strings.Repeat("\xfe", 200)
		wait.Until(t, "the connection has had turns for a while", func() bool {
			client.pass(server, record)
			server.pass(client, record)
			return len(where(module.rows(), "outcome", "unknown")) > 0
		})
		client.pass(server, record)
		wait.Until(t, "both sides wait", func() bool { return len(module.table("waited")) >= 2 })
		wantDistinct(t, module.table("waited"), "side protocol peer_port weight", "client tls 80 1", "server tls 0 1")
		client.close()
		server.close()
		rows := module.stop()
		wantDistinct(t, where(rows, "outcome", "unknown"), "side protocol operation", "client tls -", "server tls -")
		wantRows(t, where(rows, "outcome", "unanswered"), "side protocol", "client tls", "server tls")
	})
}

// The time in which data lies in a socket is counted, and that of a silent connection is not.
func TestRequestsQueued(t *testing.T) {
	forEachHook(t, func(t *testing.T, b *modbundle.Bundle) {
		const delay, precision = 200 * time.Millisecond, 50 * time.Millisecond
		s := newSandbox(t)
		module := traceSelf(t, b)
		listener, address := s.newSocket("127.0.0.1", 80)
		must(t, unix.Bind(listener.fd, address))
		must(t, unix.Listen(listener.fd, 1))
		client, _ := s.newSocket("127.0.0.1", 0)
		must(t, unix.Connect(client.fd, address))
		server := &socket{t, -1}
		defer server.close()
		// limits has the longest time that each row's data can have been queued.
		limits := make(map[string]time.Duration)
		passLate := func(name string, from, to *socket, text string) {
			time.Sleep(delay)
			start := time.Now()
			from.move(unix.Write, []byte(text))
			time.Sleep(delay)
			if to.fd < 0 {
				var err error
				to.fd, _, err = unix.Accept4(listener.fd, unix.SOCK_CLOEXEC)
				must(t, err)
			}
			to.move(unix.Read, make([]byte, len(text)))
			limits[name] = time.Since(start)
		}
		for _, route := range []string{"/unaccepted", "/kept"} {
			passLate("server "+route, client, server, get(route))
			passLate("client "+route, server, client, okResponse)
		}
		rows := module.stop()
		wantRows(t, rows, requestColumns, onBothSides("/unaccepted", "/kept")...)
		for i, name := range project(rows, "side route") {
			queued, latency := rows[i]["queued"].(time.Duration), rows[i]["latency"].(time.Duration)
			if queued < delay-precision || queued > limits[name]+precision || latency < queued+delay {
				t.Errorf("%s: queued for %v of %v, want %v to %v, and %v more in all", name, queued, latency, delay, limits[name], delay)
			}
		}
	})
}

// A flood beyond the CPU budget is sampled, and a quiet cgroup is not.
func TestRequestsOverload(t *testing.T) {
	skipInVM(t)
	busy, quiet := newSandbox(t), newSandbox(t)
	loader.Limits.MaxCPUPercent = 2
	defer func() { loader.Limits.MaxCPUPercent = 0 }()
	var mu sync.Mutex
	var heaviest uint64
	var quietWeights []uint64
	var warnings []string
	module, err := instance.Start(t.Context(), instance.Config{
		Bundle: loadRequests(t), Loader: loader, Log: func(line string) { t.Error(line) },
		Warn: func(text string) { warnings = append(warnings, text) },
		Sink: func(table int, b rowset.Block) {
			if table > 0 {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			cgroup, weight := b.Columns.Index("cgroup"), b.Columns.Index("weight")
			for values := range b.Rows() {
				switch values[cgroup].Number {
				case busy.cgroupID:
					heaviest = max(heaviest, values[weight].Number)
				case quiet.cgroupID:
					quietWeights = append(quietWeights, values[weight].Number)
				}
			}
		},
	})
	must(t, err)
	t.Cleanup(func() { _ = module.Stop() })
	flood := busy.start(activity, "flood")
	t.Cleanup(func() { _ = flood.Wait() }) // the test's context kills it
	// With a small share of a busy machine, the flood would stay within the budget. Some sandboxes forbid this.
	_ = unix.Setpriority(unix.PRIO_PROCESS, flood.Process.Pid, -5)
	wait.For(t, time.Minute, "the flood is sampled", func() error {
		mu.Lock()
		defer mu.Unlock()
		if heaviest < 2 {
			return fmt.Errorf("the largest weight is %d", heaviest)
		}
		return nil
	})
	// On a slow machine, the ring may still be full.
	wait.Until(t, "the quiet cgroup has rows", func() bool {
		quiet.run(activity, "http", "activity")
		mu.Lock()
		defer mu.Unlock()
		return len(quietWeights) > 0
	})
	must(t, module.Stop())
	if got := slices.Max(quietWeights); got != 1 {
		t.Errorf("the quiet cgroup has the weight %d, want 1", got)
	}
	if c := module.Counters(); c.Dropped == 0 || !strings.Contains(fmt.Sprint(warnings), "sum(weight)") {
		t.Errorf("got counters %+v and warnings %q, want both to tell of the sampling", c, warnings)
	}
}

// Connections beyond the size of the map are reported, and displace no older one.
func TestRequestsConnectionLimit(t *testing.T) {
	skipInVM(t)
	const capacity, containers, perContainer = 4096, 8, 400
	quiet, busy := newSandbox(t), newSandbox(t)
	b := loadRequests(t)
	b.Manifest.Maps = map[string]modbundle.MapSize{"connections": {Entries: capacity}}
	module := startModule(t, b, "weight", 1)
	hoard := func() *exec.Cmd { return busy.runUntilStopped("hoard", fmt.Sprint(perContainer)) }
	end := func(cmd *exec.Cmd) {
		must(t, cmd.Process.Kill())
		_ = cmd.Wait() // reports the signal
	}

	client, server := quiet.connect("127.0.0.1", 80, 1)
	client.pass(server, get("/waiting"))
	var hoarders []*exec.Cmd
	for range containers {
		hoarders = append(hoarders, hoard())
	}
	server.pass(client, okResponse)
	for _, cmd := range hoarders {
		end(cmd)
	}
	// Closed connections make room.
	later := hoard()
	end(later)

	rows := module.stop()
	wantRows(t, where(rows, "pid", os.Getpid()), requestColumns, onBothSides("/waiting")...)
	var flood []row
	for _, cmd := range hoarders {
		flood = append(flood, where(rows, "pid", cmd.Process.Pid)...)
	}
	traced, refusals := len(where(flood, "outcome", "ok")), len(where(flood, "status", "connection limit"))
	if traced > capacity || traced < capacity/8 || refusals == 0 || module.Counters().Dropped == 0 {
		t.Errorf("the pod has %d requests and %d reports of its limit, with counters %+v; want up to %d, and the loss reported",
			traced, refusals, module.Counters(), capacity)
	}
	if got := len(where(where(rows, "pid", later.Process.Pid), "outcome", "ok")); got < perContainer {
		t.Errorf("the pod has %d rows of %d later connections", got, perContainer)
	}
}

// Time that sampling cannot save must not let one process end the module for all.
func TestRequestsOutlastCostlyCalls(t *testing.T) {
	skipInVM(t)
	client, server := newSandbox(t).connect("127.0.0.1", 80, 1)
	loader.Limits.MaxCPUPercent = 1
	defer func() { loader.Limits.MaxCPUPercent = 0 }()
	module := traceSelf(t, loadRequests(t))
	// The programs read 10 million buffers, which takes several times the budget's 100 ms.
	buffers := make([]unix.Iovec, 1024)
	buffers[len(buffers)-1] = unix.Iovec{Base: new(byte), Len: 1}
	batch := slices.Repeat([]batchMessage{{header: unix.Msghdr{Iov: &buffers[0], Iovlen: uint64(len(buffers))}}}, 1000)
	for range 10 {
		n, _, errno := unix.Syscall6(unix.SYS_SENDMMSG, uintptr(client.fd), uintptr(unsafe.Pointer(&batch[0])), uintptr(len(batch)), 0, 0, 0)
		if errno != 0 {
			t.Fatal(errno)
		}
		server.move(unix.Read, make([]byte, n))
	}
	must(t, module.Stop())
}

// Only the request whose response cannot have been lost is listed as waiting.
func TestRequestsWaiting(t *testing.T) {
	skipInVM(t)
	s := newSandbox(t)
	b := loadRequests(t)
	b.Manifest.Maps = map[string]modbundle.MapSize{"events": {Entries: 16 << 10}}
	module := traceSelf(t, b)
	client, server := s.connect("127.0.0.1", 80, 1)
	client.pass(server, get("/lost"))
	server.pass(client, "HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\n"+strings.Repeat("x", 5000))
	client, server = s.connect("127.0.0.1", 90, 1)
	client.pass(server, get("/silent"))

	hanging, address := s.newSocket("127.0.0.1", 99)
	dropAll := unix.SockFilter{Code: unix.BPF_RET}
	must(t, unix.SetsockoptSockFprog(hanging.fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: 1, Filter: &dropAll}))
	must(t, unix.SetNonblock(hanging.fd, true))
	_ = unix.Connect(hanging.fd, address) // in progress
	wait.Until(t, "the connect is listed", func() bool { return len(where(module.table("waited"), "operation", "connect")) > 0 })
	server.pass(client, "HTTP/1.1 504 Late\r\nContent-Length: 0\r\n\r\n")
	hanging.close()
	wantRows(t, module.stop(), "side operation route status", "client GET /silent 504", "server GET /silent 504", "client connect - ECANCELED")
	wantDistinct(t, module.table("waited"), "side operation route peer_port weight",
		"client GET /silent 90 1", "server GET /silent 0 1", "client connect - 99 1")
}

// A raw socket names TCP as its protocol, but has no TCP state, and no hook sees it close.
func TestRequestsIgnoreRawSockets(t *testing.T) {
	forEachHook(t, func(t *testing.T, b *modbundle.Bundle) {
		const capacity = 256
		s := newSandbox(t)
		b.Manifest.Maps = map[string]modbundle.MapSize{"connections": {Entries: capacity}}
		module := traceSelf(t, b)
		for range capacity {
			raw := &socket{t: t}
			must(t, s.net.NS.Do(func() (err error) {
				raw.fd, err = unix.Socket(unix.AF_INET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_TCP)
				return err
			}))
			t.Cleanup(raw.close)
			must(t, unix.Sendto(raw.fd, []byte(get("/raw")), 0, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
		}
		client, server := s.connect("127.0.0.1", 80, 1)
		exchange(client, server, "/real")
		wantRows(t, module.stop(), requestColumns, onBothSides("/real")...)
	})
}
