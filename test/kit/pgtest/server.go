//go:build linux

package pgtest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"trivet/dev/launch"
	"trivet/internal/sys/spawn"
	"trivet/test/kit/wait"
)

// ErrNotInstalled is returned by [New] on a machine without PostgreSQL.
var ErrNotInstalled = errors.New("postgres is not installed (Debian package postgresql)")

// nobody is the user and group of a server started by root, which PostgreSQL refuses.
const nobody = 65534

// A Server is a PostgreSQL server on loopback with a temporary data directory. It
// does not outlive the calling process. Only Query is safe for concurrent use.
type Server struct {
	// Addr is HOST:PORT. It stays the same across restarts.
	Addr string
	// URL connects as the superuser, with Password. URLFile contains URL.
	URL, URLFile, Password string

	bin, dir string
	spawner  *spawn.Spawner
	cmd      *exec.Cmd // nil while stopped
	exited   chan struct{}
}

// Run returns a started server that is closed with the test. It skips the test if
// PostgreSQL is not installed.
func Run(t testing.TB) *Server {
	t.Helper()
	s, err := New(t.Context())
	if errors.Is(err, ErrNotInstalled) {
		t.Skipf("SKIP reason: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// CheckInstalled returns [ErrNotInstalled] on a machine without PostgreSQL.
func CheckInstalled() error {
	if len(listInstalled()) == 0 {
		return ErrNotInstalled
	}
	return nil
}

func listInstalled() []string {
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // the pattern is valid
	return found
}

// New creates and starts a server. The caller must close it.
func New(ctx context.Context) (*Server, error) {
	found := listInstalled()
	if len(found) == 0 {
		return nil, ErrNotInstalled
	}
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return nil, err
	}
	// TMPDIR need not be accessible to the server's user.
	dir, err := os.MkdirTemp("/tmp", "pgtest-")
	if err != nil {
		return nil, err
	}
	s := &Server{Addr: addrs[0], Password: rand.Text(), bin: filepath.Dir(found[len(found)-1]), dir: dir, spawner: spawn.New()}
	s.URL = fmt.Sprintf("postgres://trivet:%s@%s/postgres?sslmode=disable", s.Password, s.Addr)
	if err = s.initialize(); err == nil {
		err = s.Start(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

func (s *Server) initialize() (err error) {
	s.URLFile, err = s.WriteFile("url", []byte(s.URL+"\n"))
	if err != nil {
		return err
	}
	passwordFile, err := s.WriteFile("password", []byte(s.Password))
	if err = errors.Join(err, giveToServer(s.dir)); err != nil {
		return err
	}
	out, err := s.command("initdb", "--no-sync", "--locale=C", "--encoding=UTF8", "--username=trivet",
		"--auth=scram-sha-256", "--pwfile="+passwordFile).CombinedOutput()
	if err != nil {
		return fmt.Errorf("initdb: %w: %s", err, out)
	}
	return nil
}

// WriteFile creates a private file that the server can read, such as a TLS key.
func (s *Server) WriteFile(name string, data []byte) (path string, err error) {
	path = filepath.Join(s.dir, name)
	return path, errors.Join(os.WriteFile(path, data, 0o600), giveToServer(path))
}

func giveToServer(path string) error {
	if os.Getuid() != 0 {
		return nil
	}
	return os.Chown(path, nobody, nobody)
}

func (s *Server) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(s.bin, name), append([]string{"-D", "data"}, args...)...)
	cmd.Dir = s.dir
	if os.Getuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	}
	return cmd
}

// Start starts a stopped server and waits until it accepts queries. The server does
// not sync its files, which only a crash of the machine would reveal.
func (s *Server) Start(ctx context.Context) error {
	log, err := os.Create(filepath.Join(s.dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	host, port, _ := net.SplitHostPort(s.Addr)
	cmd, exited := s.command("postgres", "-h", host, "-p", port, "-k", "", "-F"), make(chan struct{})
	cmd.Stdout, cmd.Stderr = log, log
	if err := s.spawner.Start(cmd, nil, syscall.SIGQUIT); err != nil {
		return fmt.Errorf("start postgres: %w", err)
	}
	s.cmd, s.exited = cmd, exited
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		_ = cmd.Wait() // the log explains an early exit
		cancel()
		close(exited)
	}()
	err = wait.Poll(ctx, func() error {
		_, err := s.Query(ctx, "SELECT")
		return err
	})
	if err != nil {
		text, _ := os.ReadFile(log.Name())
		return fmt.Errorf("start postgres: %w: %s", err, text)
	}
	return nil
}

// PID returns the ID of the running server's main process.
func (s *Server) PID() int { return s.cmd.Process.Pid }

// Stop ends the server without a checkpoint, like a crash, and waits for it.
func (s *Server) Stop() {
	if s.cmd != nil {
		_ = s.cmd.Process.Signal(syscall.SIGQUIT) // it may have exited
		<-s.exited
		s.cmd = nil
	}
}

// Close stops the server and deletes its data.
func (s *Server) Close() error {
	s.Stop()
	s.spawner.Close()
	return os.RemoveAll(s.dir)
}

// Query runs statements on a new connection and returns their rows as text. NULL is
// the empty string.
func (s *Server) Query(ctx context.Context, sql string) (rows [][]string, err error) {
	conn, err := pgconn.Connect(ctx, s.URL)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	results, err := conn.Exec(ctx, sql).ReadAll()
	for _, result := range results {
		for _, values := range result.Rows {
			row := make([]string, len(values))
			for i, v := range values {
				row[i] = string(v)
			}
			rows = append(rows, row)
		}
	}
	return rows, err
}
