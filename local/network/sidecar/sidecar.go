package sidecar

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
	"trivet/local/files"
	"trivet/local/network/netstack"
)

const (
	// HostName leads from the containers to this machine's localhost.
	HostName = "host.docker.internal"
	// enableIPv6 turns IPv6 back on, which Docker disables in a container without an IPv6 network.
	enableIPv6 = "net.ipv6.conf.all.disable_ipv6=0"
	// maxHostname is the length of a DNS label.
	maxHostname = 63
	// lockFile is in [Info.Dir], and locked while its sidecar runs.
	lockFile = "sidecar.lock"
)

// Config configures a Sidecar.
type Config struct {
	// Name comes from [NewName].
	Name string
	// Hostname is that of the containers.
	Hostname string
	// Network gets all of the containers' connections, except connections to this machine and to each other.
	Network netstack.Config
	// DialPod gets the connections to the ports of [Sidecar.Divert].
	DialPod func(ctx context.Context, network string, port uint16) (net.Conn, error)
	// Addresses are given to their interface. Connections to them go to Network, unless a
	// container listens on the port.
	Addresses []netip.Addr
	// Binds are copied to the engine whenever they change. They must not be nested.
	Binds []files.Bind
	// Shared lists the ports of 127.0.0.1 that lead from the containers to this machine.
	Shared []Endpoint
}

// NewName returns a unique name for a sidecar.
func NewName() string { return "trivet-" + strings.ToLower(rand.Text()[:12]) }

// dirOf returns [Info.Dir].
func dirOf(name string) string { return filepath.Join(os.TempDir(), name) }

// RemoveAbandoned removes the directories of killed sessions, which may hold a pod's variables.
func RemoveAbandoned() {
	locks, _ := filepath.Glob(filepath.Join(dirOf("trivet-*"), lockFile))
	for _, path := range locks {
		// Other files exist only after the lock was taken.
		entries, _ := os.ReadDir(filepath.Dir(path))
		// Root must not act on what others have put here.
		if len(entries) < 2 || !fsutil.IsOwnDir(filepath.Dir(path)) {
			continue
		}
		if lock, err := fsutil.TryLock(path); err == nil {
			_ = lock.Close()
			_ = os.RemoveAll(filepath.Dir(path)) // the next call tries again
		}
	}
}

// Info holds the values that another process needs to start a container beside a Sidecar.
type Info struct {
	// Name is that of the sidecar's container.
	Name string
	// Dir is a private directory of this machine that lasts as long as the sidecar.
	Dir string
	// Files are the volumes that are single files.
	Files []File
}

// A File is a bind mount. Source is a path on the engine's machine, in a volume of the sidecar.
type File struct{ Source, Target string }

// RunFlags returns the flags of "docker run" that make a container join the sidecar.
func (i Info) RunFlags() []string {
	flags := []string{
		"--rm", "--label", SessionLabel + "=" + i.Name,
		"--network", "container:" + i.Name, "--pid", "container:" + i.Name, "--volumes-from", i.Name,
	}
	for _, f := range i.Files {
		flags = append(flags, formatMount("type=bind", "source="+f.Source, "target="+f.Target))
	}
	return flags
}

// formatMount returns a --mount flag. Its value is CSV, and a pod chooses its paths.
func formatMount(fields ...string) string {
	var text strings.Builder
	_ = csv.NewWriter(&text).WriteAll([][]string{fields}) // cannot fail for a builder
	return "--mount=" + strings.TrimSuffix(text.String(), "\n")
}

// A Sidecar is a running sidecar container and the network behind it. It is safe for
// concurrent use.
type Sidecar struct {
	Info

	cfg   Config
	stack *netstack.Stack
	link  *link
	lock  io.Closer // of lockFile
	// inputs lead to the helper. The link writes to the last.
	inputs []io.Closer
	// kill ends the docker command, and stop the goroutines of wg.
	kill, stop context.CancelFunc
	wg         sync.WaitGroup
	// exited is closed when the docker command has exited with failure, which may be nil.
	exited  chan struct{}
	failure error

	listeners atomic.Pointer[[]netstack.Listener] // of the last scan
	added     sync.Map                            // has a key for each address of AddAddress

	// The following are guarded by mu, which also orders the scans.
	mu        sync.Mutex
	published map[Endpoint]uint16 // ports of the containers, by local address
	proxies   map[Endpoint]*proxy
	hosts     map[string]netip.Addr
	device    netstack.Device
	closed    bool
}

// Start returns a sidecar whose network works and whose volumes are filled. ctx applies only
// until it returns. The caller must close the result.
func (e *Engine) Start(ctx context.Context, cfg Config) (*Sidecar, error) {
	cfg.Hostname = strings.TrimRight(cfg.Hostname[:min(len(cfg.Hostname), maxHostname)], ".-")
	if err := e.importImage(ctx); err != nil {
		return nil, err
	}
	s, err := e.start(ctx, cfg, "--sysctl", enableIPv6)
	if err != nil && strings.Contains(err.Error(), "disable_ipv6") {
		s, err = e.start(ctx, cfg) // the engine's kernel has no IPv6
	}
	if err != nil && ctx.Err() == nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "start the sidecar container: %w", err).
			WithHint("the engine must allow a container with --cap-add NET_ADMIN and --device /dev/net/tun")
	}
	return s, err
}

func (e *Engine) start(ctx context.Context, cfg Config, flags ...string) (*Sidecar, error) {
	s := &Sidecar{
		Info: Info{Name: cfg.Name, Dir: dirOf(cfg.Name)}, cfg: cfg, exited: make(chan struct{}),
		published: map[Endpoint]uint16{}, proxies: map[Endpoint]*proxy{}, hosts: map[string]netip.Addr{},
	}
	s.listeners.Store(new([]netstack.Listener))
	volumes := planVolumes(cfg.Binds)
	if err := s.runHelper(slices.Concat([]string{
		"run", "--rm", "--interactive", "--name", cfg.Name, "--hostname", cfg.Hostname, "--platform", e.Platform,
		// A log would keep every packet.
		"--log-driver", "none", "--init=false", "--stop-signal", "KILL",
		"--network", "none", "--device", "/dev/net/tun",
		// These admit packets to and from 127.0.0.1 on the TUN device.
		"--sysctl", "net.ipv4.conf.all.route_localnet=1", "--sysctl", "net.ipv4.conf.all.accept_local=1",
		"--sysctl", "net.ipv4.conf.all.rp_filter=0", "--sysctl", "net.ipv4.conf.default.rp_filter=0",
		// The last three let it replace files, and own sockets, as any user.
		"--cap-drop", "ALL", "--cap-add", "NET_ADMIN", "--cap-add", "CHOWN", "--cap-add", "DAC_OVERRIDE", "--cap-add", "FOWNER",
	}, flags, listMounts(cfg.Name, volumes), []string{e.image(), helperPath})); err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(context.Background())
	s.stop = stop
	s.wg.Go(func() { s.link.send(running) })
	// A write to an engine that hangs ignores ctx.
	prepared := context.AfterFunc(ctx, s.kill)
	err := s.prepare(ctx, volumes)
	if !prepared() || err != nil {
		s.Close()
		if errors.Is(err, errEnded) {
			err = cmp.Or(s.failure, err)
		}
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	s.wg.Go(func() { s.followListeners(running) })
	for _, v := range volumes {
		s.wg.Go(func() { v.follow(running, s.link, cfg.Network.Warn) })
	}
	return s, nil
}

// runHelper starts a docker command and connects s.link to it.
func (s *Sidecar) runHelper(args []string) error {
	ctx, kill := context.WithCancel(context.Background())
	var stderr strings.Builder
	cmd := newCommand(ctx, args...)
	cmd.Stderr = &stderr
	stdin, inErr := cmd.StdinPipe()
	stdout, outErr := cmd.StdoutPipe()
	if err := cmp.Or(inErr, outErr, cmd.Start()); err != nil {
		kill()
		return err
	}
	s.link, s.inputs, s.kill = newLink(stdin), []io.Closer{stdin}, kill
	go func() {
		defer close(s.exited)
		defer kill()
		if err := s.link.receive(stdout); errors.Is(err, errProtocol) {
			s.failure = err
			kill()
		}
		if err := cmd.Wait(); err != nil {
			s.failure = cmp.Or(s.failure, explain(err, stderr.String()))
		}
	}()
	return nil
}

func (s *Sidecar) prepare(ctx context.Context, volumes []*volume) error {
	if err := os.Mkdir(s.Dir, 0o700); err != nil {
		return err
	}
	lock, err := fsutil.TryLock(filepath.Join(s.Dir, lockFile))
	if err != nil {
		return err
	}
	s.lock = lock
	socket := findSocket(ctx) // while the container starts
	greeting, err := s.link.await(ctx, s.link.greeting)
	if err != nil {
		return err
	}
	// Nothing has been written yet. Without a socket, the docker command's input does the same.
	if conn, err := attachInput(ctx, socket, s.Name); err == nil {
		s.inputs = append(s.inputs, conn)
		s.link.redirect(conn)
	}
	if err := s.configureNetwork(ctx, int(greeting.result)); err != nil {
		return err
	}
	for _, v := range volumes {
		v.update(ctx, s.link, s.cfg.Network.Warn)
	}
	s.Files, err = locateFiles(ctx, s.Name, volumes)
	return cmp.Or(err, s.writeHosts(ctx), s.link.writeFile(ctx, "/etc/resolv.conf", fileMode, strings.NewReader(netstack.ResolvConf)))
}

func (s *Sidecar) configureNetwork(ctx context.Context, index int) (err error) {
	network := s.cfg.Network
	network.Dial = s.dialOut
	s.stack, err = netstack.New(s.link.packets, network)
	if err != nil {
		return err
	}
	s.device.Index = index
	device := s.useDevice(ctx)
	warnf := func(format string, args ...any) { network.Warn(fmt.Errorf(format, args...)) }
	s.cfg.Addresses, err = device.Configure(s.cfg.Addresses, warnf)
	if err != nil {
		return fmt.Errorf("configure its network: %w", err)
	}
	for _, e := range s.cfg.Shared {
		if err := device.DivertLoopback(e.Network, e.Addr.Port()); err != nil {
			warnf("the container must use %s:%d instead of localhost: %w", HostName, e.Addr.Port(), err)
		}
	}
	// A failure would otherwise appear only with the first intercepted connection.
	return s.Update(ctx, Change{})
}

// useDevice returns the containers' interface, whose requests ctx limits. The caller must hold
// s.mu once the sidecar has started.
func (s *Sidecar) useDevice(ctx context.Context) *netstack.Device {
	s.device.Exchange = func(request []byte) ([]byte, error) {
		responses, err := s.link.call(ctx, frameRoute, request)
		return slices.Concat(responses...), err
	}
	return &s.device
}

// AddAddress adds to [Config.Addresses].
func (s *Sidecar) AddAddress(ctx context.Context, ip netip.Addr) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.added.Store(ip, nil)
	return s.useDevice(ctx).AddAddress(ip)
}

// Divert leads a port of the containers' 127.0.0.1 to [Config.DialPod].
func (s *Sidecar) Divert(ctx context.Context, network string, port uint16) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.useDevice(ctx).DivertLoopback(network, port)
}

// writeHosts replaces /etc/hosts, which the containers share. The caller must hold s.mu
// once the sidecar has started.
func (s *Sidecar) writeHosts(ctx context.Context) error {
	own := netstack.OwnIPv4
	if len(s.cfg.Addresses) > 0 {
		own = s.cfg.Addresses[0]
	}
	var text strings.Builder
	for name, ip := range s.hosts {
		fmt.Fprintln(&text, ip, name)
	}
	text.WriteString("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n")
	fmt.Fprintf(&text, "%s %s\n%s %s\n", own, s.cfg.Hostname, netstack.Gateway, HostName)
	return s.link.writeFile(ctx, "/etc/hosts", fileMode, strings.NewReader(text.String()))
}

// Wait returns when the sidecar has ended, with the reason. That is an error even after Close.
func (s *Sidecar) Wait() error {
	<-s.exited
	cause := cmp.Or(s.failure, errors.New("its input was closed"))
	return errs.Errorf(codes.Unavailable, "the sidecar container %s has ended: %w", s.Name, cause).
		WithHint("check that Docker is running, and start the session again")
}

// EndContainers stops and removes the containers that have joined.
func (s *Sidecar) EndContainers() {
	if err := RemoveContainers(SessionLabel + "=" + s.Name); err != nil {
		s.cfg.Network.Warn(fmt.Errorf("containers with the label %s=%s may remain: %w", SessionLabel, s.Name, err))
	}
}

// Close removes the sidecar, its volumes and its directory, and closes its ports. Call
// EndContainers first.
func (s *Sidecar) Close() {
	defer time.AfterFunc(engineTimeout, s.kill).Stop()
	s.stop()
	for _, input := range s.inputs {
		_ = input.Close()
	}
	<-s.exited
	s.mu.Lock()
	s.closed = true
	s.reconcileLocked(nil)
	s.mu.Unlock()
	s.wg.Wait()
	if s.stack != nil {
		s.stack.Close()
	}
	s.link.packets.Close()
	if s.lock != nil {
		_ = s.lock.Close()
	}
	err := os.RemoveAll(s.Dir)
	if s.failure != nil { // otherwise docker has waited for the removal
		err = Remove(s.Name)
	}
	if err != nil {
		s.cfg.Network.Warn(fmt.Errorf("parts of the sidecar container %s may remain: %w", s.Name, err))
	}
}
