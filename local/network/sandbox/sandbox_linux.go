package sandbox

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"gvisor.dev/gvisor/pkg/tcpip/link/fdbased"

	"trivet/internal/errs"
	"trivet/local/network/netstack"
)

// maxTempDir leaves room for the sandbox's socket in the 108 bytes of an address.
const maxTempDir = 64

// A Sandbox holds the namespaces of any number of commands and serves their network. It
// is safe for concurrent use.
type Sandbox struct {
	cfg    Config
	dir    string
	holder *holder
	stack  *netstack.Stack
	mirror *mirror
	joins  net.Listener
	stop   context.CancelFunc
	wg     sync.WaitGroup
	// addresses has a key for each address of a pod that the sandbox has.
	addresses sync.Map
	// servers has a key for the ID of each running process that has called listen.
	servers sync.Map
}

// A holder is the process that has built the namespaces.
type holder struct {
	*control
	cmd *exec.Cmd
	tun int
}

// Check builds an empty sandbox and returns the error, with a remedy, if that fails.
func Check() error {
	h, _, err := startHolder(setup{})
	if err == nil {
		h.close()
		return nil
	}
	if e, ok := errors.AsType[*os.PathError](err); ok {
		err = fmt.Errorf("create namespaces: %w", e.Err)
	}
	return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("%s", suggestRemedy(os.DirFS("/"), err))
}

// New returns a sandbox whose network works. The program must have called [RunHelper].
// The caller must close the result.
func New(cfg Config) (_ *Sandbox, err error) {
	parent := os.TempDir()
	// The variables of build tools cannot hold every path.
	if len(parent) > maxTempDir || !filepath.IsAbs(parent) || strings.ContainsAny(parent, ` ,'"`) {
		parent = "/tmp"
	}
	ctx, stop := context.WithCancel(context.Background())
	s := &Sandbox{cfg: cfg, stop: stop}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	s.dir, err = os.MkdirTemp(parent, "trivet-session-")
	if err != nil {
		return nil, err
	}
	if err := writeBazelrc(s.dir); err != nil {
		return nil, err
	}
	var result reply
	s.holder, result, err = startHolder(setup{Dir: s.dir, Binds: cfg.Binds, Addresses: cfg.Addresses})
	if err != nil {
		return nil, err
	}
	for _, text := range result.Warnings {
		cfg.Network.Warn(errors.New(text))
	}
	for _, ip := range result.Addresses {
		s.addresses.Store(ip, nil)
	}
	s.mirror = newMirror(cfg, s.holder.socket)
	link, err := fdbased.New(&fdbased.Options{
		FDs:                  []int{s.holder.tun},
		MTU:                  netstack.MTU,
		RXChecksumOffload:    true,
		ProcessorsPerChannel: 1,
	})
	if err != nil {
		return nil, err
	}
	stackConfig := cfg.Network
	stackConfig.Dial = s.dialOut
	s.stack, err = netstack.New(link, stackConfig)
	if err != nil {
		return nil, err
	}
	s.joins, err = net.Listen("unixpacket", filepath.Join(s.dir, joinSocket))
	if err != nil {
		return nil, err
	}
	_ = s.mirror.update() // run reports an error that lasts
	s.wg.Go(func() {
		if err := s.mirror.run(ctx); err != nil {
			cfg.Network.Warn(fmt.Errorf("localhost is not shared with the command: %w", err))
		}
	})
	s.wg.Go(func() { s.serveJoins(ctx) })
	return s, nil
}

func startHolder(req setup) (_ *holder, result reply, err error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, result, os.NewSyscallError("socketpair", err)
	}
	peer := os.NewFile(uintptr(fds[1]), "control")
	c, err := newControl(os.NewFile(uintptr(fds[0]), "control"))
	if err != nil {
		return nil, result, errors.Join(err, peer.Close())
	}
	// In a session of its own, the holder gets no signal that is meant for a command.
	attr := &syscall.SysProcAttr{Setsid: true, Cloneflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS}
	// In a user namespace, root would lose its access to the files of other users.
	if !isPrivileged() {
		attr.Cloneflags |= unix.CLONE_NEWUSER
		attr.UidMappings = []syscall.SysProcIDMap{{ContainerID: os.Geteuid(), HostID: os.Geteuid(), Size: 1}}
		attr.GidMappings = []syscall.SysProcIDMap{{ContainerID: os.Getegid(), HostID: os.Getegid(), Size: 1}}
		attr.AmbientCaps = []uintptr{unix.CAP_NET_ADMIN, unix.CAP_SYS_ADMIN}
	}
	cmd := &exec.Cmd{Path: "/proc/self/exe", Args: []string{holderName}, SysProcAttr: attr, ExtraFiles: []*os.File{peer}}
	err = cmd.Start()
	_ = peer.Close()
	if err != nil {
		_ = c.conn.Close()
		return nil, result, err
	}
	h := &holder{control: c, cmd: cmd, tun: noFD}
	if err = c.send(req, noFD); err == nil {
		h.tun, err = c.receive(&result)
	}
	if result.Error != "" {
		err = errors.New(result.Error)
	}
	if err != nil {
		h.close()
		return nil, result, err
	}
	return h, result, nil
}

func (h *holder) close() {
	_ = h.conn.Close()
	_ = h.cmd.Wait() // it reports its errors in a reply
	if h.tun != noFD {
		_ = unix.Close(h.tun)
	}
}

func isPrivileged() bool {
	const needed = 1<<unix.CAP_NET_ADMIN | 1<<unix.CAP_SYS_ADMIN
	var caps [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &caps[0])
	return err == nil && os.Geteuid() == 0 && caps[0].Effective&needed == needed
}

// Dir returns the value for [trivet/local/runsession/proctree.Options.Sandbox]. It is a private directory that
// lasts as long as the sandbox.
func (s *Sandbox) Dir() string { return s.dir }

// AddAddress adds to [Config.Addresses].
func (s *Sandbox) AddAddress(_ context.Context, ip netip.Addr) error {
	_, err := s.holder.call(request{Address: ip})
	if err == nil {
		s.addresses.Store(ip, nil)
	}
	return err
}

// Divert leads a port of the sandbox's localhost to [Config.DialPod] instead of the host.
func (s *Sandbox) Divert(_ context.Context, network string, port uint16) error {
	for _, ip := range []netip.Addr{netstack.LoopbackIPv4, netip.IPv6Loopback()} {
		s.mirror.divert(endpoint{network, netip.AddrPortFrom(ip, port)})
	}
	return s.mirror.update()
}

// dialOut makes a connection for a command. The pod's address leads to a command that
// listens on the port, as it would in the pod, and otherwise to the pod's own containers.
func (s *Sandbox) dialOut(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	e := endpoint{network, to}
	if _, own := s.addresses.Load(to.Addr()); own && s.mirror.update() == nil && s.mirror.accepts(e) {
		return socketFunc(s.holder.socket).dialSelf(ctx, e)
	}
	return s.cfg.Network.Dial(ctx, network, to)
}

// Dial connects to a command over "tcp" or "udp". If none listens on the loopback address
// to, it tries the port on the sandbox's other addresses.
func (s *Sandbox) Dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	e, socket := endpoint{network, to}, socketFunc(s.holder.socket)
	if !to.Addr().IsLoopback() {
		return socket.dial(ctx, e)
	}
	if other, _ := s.mirror.findListener(s.mirror.inside, e); other != e {
		return socket.dialSelf(ctx, other)
	}
	return socket.dial(ctx, e)
}

// ListensOutside reports whether a program outside the sandbox listens on a TCP port.
func (s *Sandbox) ListensOutside(port uint16) bool {
	_ = s.mirror.update() // nothing announces the host's listeners
	_, found := s.mirror.findListener(s.mirror.host, endpoint{"tcp", netip.AddrPortFrom(netstack.LoopbackIPv4, port)})
	return found
}

// EndProcesses ends the processes that remain in the sandbox, such as build daemons.
func (s *Sandbox) EndProcesses() { endProcesses(s.holder.cmd.Process.Pid) }

// Close ends the sandbox's processes, closes the mirrored ports and removes its directory.
func (s *Sandbox) Close() {
	s.stop()
	if s.joins != nil {
		_ = s.joins.Close()
	}
	s.wg.Wait()
	if s.mirror != nil {
		s.mirror.close()
	}
	if s.stack != nil {
		s.stack.Close()
	}
	if s.holder != nil {
		s.holder.close()
	}
	_ = os.RemoveAll(s.dir) // in case the holder could not
}
