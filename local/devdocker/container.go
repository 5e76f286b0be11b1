package devdocker

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/local/conngroup"
	"trivet/tunnel"
)

// stopTimeout is how long the cluster may take to stop before its container is killed.
const stopTimeout = time.Minute

// nodeCapabilities are those that the chart gives a node and that not every engine grants by default.
// Docker 20.10 rejects BPF, which only modules on kernels before 5.19 need.
var nodeCapabilities = []string{"SYS_ADMIN", "NET_ADMIN", "SYS_PTRACE", "DAC_READ_SEARCH", "NET_RAW", "LEASE", "SYSLOG"}

// Config describes a container.
type Config struct {
	// Image is a result of [FindImage], and Args are the arguments of trivet in it.
	Image string
	Args  []string
	// User is the login name that the program sees.
	User string
	// Network lets the container make connections, also to host.docker.internal.
	Network bool
	// LogDir receives the log files of [Guest.CopyLogs].
	LogDir string
	// Stderr receives the standard error of the program and of docker.
	Stderr io.Writer
	// Warn reports problems with connections and logs. It may be called concurrently.
	Warn func(error)
}

// runArgs returns the arguments of docker.
func (cfg Config) runArgs(name string) []string {
	network := []string{"--network", "none"}
	if cfg.Network {
		network = []string{"--add-host", "host.docker.internal:host-gateway"}
	}
	var capabilities []string
	for _, name := range nodeCapabilities {
		capabilities = append(capabilities, "--cap-add", name)
	}
	return slices.Concat([]string{
		"run", "--rm", "--init", "--name", name, "--hostname", "trivet-dev",
		// The standard streams carry the link: binary data that must be neither stored nor interpreted.
		"--interactive", "--log-driver", "none", "--detach-keys=",
		// The default profiles forbid mounts. The node's cgroups must be inside the container's
		// to be removed with it.
		"--user", "0:0", "--cgroupns", "private",
		"--security-opt", "apparmor=unconfined", "--security-opt", "seccomp=unconfined", "--security-opt", "label=disable",
		"--tmpfs", "/tmp", "--tmpfs", "/run", "--env", "HOME=/tmp", "--env", "USER=" + cfg.User,
	}, capabilities, network, []string{cfg.Image}, cfg.Args)
}

// A Container is the CLI's end of a running container.
type Container struct {
	// Name is the container's name in Docker.
	Name string

	stop   context.CancelFunc
	exited chan struct{} // closed when docker has exited
	state  *os.ProcessState
	link   ssh.Conn
	conns  *conngroup.Group
	wg     sync.WaitGroup
}

// Start starts a container, which runs until ctx is done. The caller must close it.
func Start(ctx context.Context, cfg Config) (*Container, error) {
	ctx, stop := context.WithCancel(ctx)
	c := &Container{Name: "trivet-dev-" + strings.ToLower(rand.Text()[:8]), stop: stop, exited: make(chan struct{})}
	cmd := exec.CommandContext(ctx, "docker", cfg.runArgs(c.Name)...)
	stdin, inErr := cmd.StdinPipe()
	stdout, outErr := cmd.StdoutPipe()
	cmd.Stderr, cmd.WaitDelay = cfg.Stderr, stopTimeout
	cmd.Cancel = func() error { return stdin.Close() }
	err := errors.Join(inErr, outErr)
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		stop()
		return nil, fmt.Errorf("run docker: %w", err)
	}
	c.wg.Go(func() {
		_ = cmd.Wait() // the error would hide the exit status behind the cancellation
		c.state = cmd.ProcessState
		close(c.exited)
	})
	if err := c.connect(newPipeConn(stdout, stdin), cfg); err != nil {
		c.Close()
		return nil, errs.Errorf(codes.FailedPrecondition, "the cluster's container did not start (docker: %s)", c.state).
			WithHint("see the message above; the engine must allow the capability SYS_ADMIN, and the image must have this version of trivet")
	}
	return c, nil
}

// connect sets up the link over the container's standard streams.
func (c *Container) connect(streams net.Conn, cfg Config) error {
	c.conns = conngroup.New(cfg.Warn)
	link, _, requests, err := ssh.NewClientConn(streams, "", &ssh.ClientConfig{HostKeyCallback: ssh.InsecureIgnoreHostKey()})
	if err != nil {
		return err
	}
	c.link = link
	c.wg.Go(func() {
		var warned sync.Once
		for r := range requests {
			if err := appendLog(cfg.LogDir, r.Payload); err != nil {
				warned.Do(func() { cfg.Warn(fmt.Errorf("the logs are incomplete: %w", err)) })
			}
			_ = r.Reply(true, nil) // fails only if the container has gone
		}
	})
	return nil
}

func appendLog(dir string, payload []byte) error {
	var chunk logChunk
	if err := ssh.Unmarshal(payload, &chunk); err != nil {
		return err
	}
	if !filepath.IsLocal(chunk.Name) || filepath.Ext(chunk.Name) != ".log" {
		return fmt.Errorf("invalid file name %q", chunk.Name)
	}
	f, err := os.OpenFile(filepath.Join(dir, chunk.Name), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(chunk.Data)
	return errors.Join(err, f.Close())
}

// Call sends the request that [Attach] waits for, and decodes the answer into reply.
// Call it once.
func (c *Container) Call(request, reply any) error {
	payload, err := json.Marshal(request)
	if err != nil {
		return err
	}
	ok, payload, err := c.link.SendRequest(callRequest, true, payload)
	switch {
	case err != nil:
		c.stop()
		return c.Wait(context.Background())
	case !ok:
		return errors.New(string(payload))
	}
	return json.Unmarshal(payload, reply)
}

// Forward passes the connections of ln to a TCP address in the container, until ln is
// closed. The caller must close ln before the container.
func (c *Container) Forward(ln net.Listener, address string) {
	c.wg.Go(func() {
		c.conns.Serve(ln, func(ctx context.Context, conn net.Conn) {
			channel, _, err := c.link.OpenChannel(dialChannel, []byte(address))
			if err != nil {
				tunnel.Reset(conn) // the closest thing to a refusal
				return
			}
			tunnel.Splice(ctx, conn, newChannelConn(channel))
		})
	})
}

// Wait returns nil when ctx is done, or an error if the container exits first.
func (c *Container) Wait(ctx context.Context) error {
	select {
	case <-ctx.Done():
	case <-c.exited:
	}
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("the cluster's container has stopped (docker: %s)", c.state)
}

// Close stops the container, and waits until the engine has removed it.
func (c *Container) Close() {
	c.stop()
	<-c.exited
	c.conns.Close()
	c.wg.Wait()
	if c.state.Success() {
		return
	}
	// docker may have left before the container has stopped, or before it has started.
	// Both commands fail if it is gone, as it usually is.
	for _, args := range [][]string{{"wait", c.Name}, {"rm", "--force", c.Name}} {
		ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
		_ = exec.CommandContext(ctx, "docker", args...).Run()
		cancel()
	}
}
