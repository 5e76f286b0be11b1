//go:build unix

package devdocker

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"trivet/test/kit/errtest"
)

// TestMain plays docker and the container if it is started by that name.
func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) != "docker" {
		os.Exit(m.Run())
	}
	if os.Args[len(os.Args)-1] != "good-image" {
		fmt.Fprintln(os.Stderr, "privileged containers are forbidden")
		os.Exit(125)
	}
	var request string
	guest, err := Attach(context.Background(), os.Stdin, os.Stdout, &request)
	if err != nil {
		panic(err)
	}
	switch request {
	case "crash":
		os.Exit(3)
	case "fail":
		guest.Reply(nil, errors.New("no leader"))
	default:
		guest.CopyLogs(request)
		guest.Reply("up", nil)
	}
	<-guest.Context.Done()
}

func start(t *testing.T, cfg Config) (*Container, error) {
	dir := t.TempDir()
	self, err := os.Executable()
	if err := errors.Join(err, os.Symlink(self, dir+"/docker")); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	cfg.Warn = func(err error) { t.Error(err) }
	c, err := Start(t.Context(), cfg)
	if err == nil {
		t.Cleanup(c.Close)
	}
	return c, err
}

func listen(t *testing.T) net.Listener {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ln.Close() })
	return ln
}

func dialThrough(t *testing.T, c *Container, target string) *net.TCPConn {
	ln := listen(t)
	c.Forward(ln, target)
	conn, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn.(*net.TCPConn)
}

func TestLink(t *testing.T) {
	inside, outside, log := t.TempDir(), t.TempDir(), strings.Repeat("line\n", logChunkSize)
	if err := os.WriteFile(inside+"/server-1.log", []byte(log), 0o600); err != nil {
		t.Fatal(err)
	}
	c, err := start(t, Config{Image: "good-image", LogDir: outside})
	if err != nil {
		t.Fatal(err)
	}
	var reply string
	if err := c.Call(inside, &reply); err != nil || reply != "up" {
		t.Fatalf("Call() = %q, %v", reply, err)
	}
	if got, err := os.ReadFile(outside + "/server-1.log"); string(got) != log {
		t.Errorf("the copy of the log has %d bytes, want %d: %v", len(got), len(log), err)
	}

	// A server that reads nothing must not hold up the next one, which answers after EOF.
	frozen := dialThrough(t, c, listen(t).Addr().String())
	go func() { _, _ = frozen.Write(make([]byte, 32<<20)) }()
	counter := listen(t)
	go func() {
		if conn, err := counter.Accept(); err == nil {
			n, _ := io.Copy(io.Discard, conn)
			fmt.Fprint(conn, n)
			conn.Close()
		}
	}()
	conn := dialThrough(t, c, counter.Addr().String())
	_, writeErr := conn.Write(make([]byte, 32<<20))
	closeErr := conn.CloseWrite()
	if got, err := io.ReadAll(conn); string(got) != fmt.Sprint(32<<20) {
		t.Errorf("the server received %s bytes: %v", got, errors.Join(writeErr, closeErr, err))
	}

	ln := listen(t)
	c.Forward(ln, "127.0.0.1:1")
	refused, err := net.Dial("tcp", ln.Addr().String())
	if err == nil {
		defer refused.Close()
		_, err = io.ReadAll(refused)
	}
	if err == nil {
		t.Error("a connection to a closed port ended without an error")
	}
}

func TestFailures(t *testing.T) {
	var stderr strings.Builder
	_, err := start(t, Config{Image: "bad-image", Stderr: &stderr})
	if !errtest.Is(err, "FAILED_PRECONDITION: exit status 125") || !strings.Contains(stderr.String(), "forbidden") {
		t.Errorf("Start() = %v, and docker printed %q", err, stderr.String())
	}
	for request, want := range map[string]string{"crash": "UNKNOWN: exit status 3", "fail": "UNKNOWN: no leader"} {
		c, err := start(t, Config{Image: "good-image"})
		if err == nil {
			err = c.Call(request, nil)
		}
		if !errtest.Is(err, want) {
			t.Errorf("%s: got %v, want %s", request, err, want)
		}
	}
}

func TestLogsStayInTheirDirectory(t *testing.T) {
	for _, name := range []string{"../x.log", "/x.log", "env"} {
		if err := appendLog(t.TempDir(), ssh.Marshal(logChunk{Name: name})); err == nil {
			t.Errorf("the container can write %s", name)
		}
	}
}
