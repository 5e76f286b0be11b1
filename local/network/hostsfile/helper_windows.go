package hostsfile

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/windows"

	"trivet/internal/sys/sockutil"
)

// lockDir is beside the hosts file, where only administrators can create it.
func lockDir() string { return filepath.Join(filepath.Dir(Path()), "trivet-hosts") }

// ShareHelper does nothing, because the prompt of User Account Control needs no console.
func ShareHelper(context.Context, *exec.Cmd, Policy, io.Writer) (release func(), err error) {
	return func() {}, nil
}

func acceptShared() {}

// launch returns the connection to a new helper. An elevated process inherits no handles, so
// it connects to a port of localhost, and identifies itself with a token from its arguments.
func launch(ctx context.Context, policy Policy, _ io.Writer) (net.Conn, error) {
	ln, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return nil, err
	}
	defer ln.Close()
	token := rand.Text()
	contact := ln.Addr().String() + "," + token
	if err := startElevated(append([]string{command, contact}, encodePolicy(policy)...)); err != nil {
		return nil, fmt.Errorf("editing %s needs an administrator: %w", Path(), err)
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = ln.Close() })()
	for {
		conn, err := ln.Accept()
		if err != nil {
			return nil, fmt.Errorf("wait for the helper that edits the hosts file: %w", cmp.Or(ctx.Err(), err))
		}
		if receivesToken(conn, token) {
			return conn, nil
		}
		_ = conn.Close() // editors and virus scanners probe new ports
	}
}

func receivesToken(conn net.Conn, want string) bool {
	_ = conn.SetReadDeadline(time.Now().Add(connectTimeout / 3))
	defer func() { _ = conn.SetReadDeadline(time.Time{}) }()
	got := make([]byte, len(want))
	_, err := io.ReadFull(conn, got)
	return err == nil && string(got) == want
}

// startElevated returns when the user has answered the prompt, if there is one.
func startElevated(args []string) error {
	exe, err := os.Executable()
	if err != nil {
		return err
	}
	if !windows.GetCurrentProcessToken().IsElevated() {
		return windows.ShellExecute(0, windows.StringToUTF16Ptr("runas"), windows.StringToUTF16Ptr(exe),
			windows.StringToUTF16Ptr(windows.ComposeCommandLine(args)), nil, windows.SW_HIDE)
	}
	start := func(flags uint32) error {
		cmd := exec.Command(exe, args...)
		// Without a console, it outlasts Ctrl-C and the window.
		cmd.SysProcAttr = &syscall.SysProcAttr{CreationFlags: flags | windows.CREATE_NEW_PROCESS_GROUP | windows.DETACHED_PROCESS}
		if err := cmd.Start(); err != nil {
			return err
		}
		return cmd.Process.Release()
	}
	// It must also outlast the job of an IDE or a terminal, if that lets it go.
	err = start(windows.CREATE_BREAKAWAY_FROM_JOB)
	if errors.Is(err, windows.ERROR_ACCESS_DENIED) {
		return start(0)
	}
	return err
}

// connect returns the helper's connection to its session.
func connect(contact string, _ []string) (net.Conn, error) {
	address, token, _ := strings.Cut(contact, ",")
	if !strings.HasPrefix(address, "127.0.0.1:") {
		return nil, errors.New("invalid arguments")
	}
	conn, err := net.Dial("tcp4", address)
	if err != nil {
		return nil, err
	}
	_, err = io.WriteString(conn, token)
	return conn, err
}

// bind returns a socket at p. No port needs a privilege.
func (*Helper) bind(p Port) (s Socket, err error) {
	if p.Network == "udp" {
		s.PacketConn, err = net.ListenPacket("udp4", p.Addr.String())
	} else {
		s.Listener, err = net.Listen("tcp4", p.Addr.String())
	}
	// That is the error if the other socket has SO_EXCLUSIVEADDRUSE.
	if errors.Is(err, windows.WSAEACCES) {
		err = sockutil.ErrAddrInUse
	}
	return s, err
}

// A socketReader reads requests, with which no sockets come on Windows.
type socketReader struct{ io.Reader }

func newSocketReader(conn net.Conn) *socketReader { return &socketReader{conn} }

func (*socketReader) bind(netip.AddrPort) error { return errors.ErrUnsupported }

// A systemNetwork has nothing to change, because all of 127.0.0.0/8 is local.
type systemNetwork struct{}

func (*systemNetwork) open(string, map[string]bool) string { return "" }
func (*systemNetwork) prepare([]netip.Addr) error          { return nil }
func (*systemNetwork) apply([]Redirect, []Record) error    { return nil }
func (*systemNetwork) isIntact() bool                      { return true }
func (*systemNetwork) close() error                        { return nil }

// flushCache has the effect of "ipconfig /flushdns". The resolver also notices a change by itself.
func (*systemNetwork) flushCache() {
	if flush := windows.NewLazySystemDLL("dnsapi.dll").NewProc("DnsFlushResolverCache"); flush.Find() == nil {
		_, _, _ = flush.Call()
	}
}
