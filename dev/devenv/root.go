//go:build linux

// This file lets an environment run as the user of sudo, with only its node as root. Everything that
// root needs comes through a pipe, so it opens nothing in a directory that the user can write.

package devenv

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"golang.org/x/sync/errgroup"

	"trivet/internal/auth/provision"
	"trivet/internal/devdir"
	"trivet/internal/module/modbundle"
)

// RootCommand is the hidden command that calls [ServeRoot].
const RootCommand = "dev-root"

// A Root is a child process that keeps the privileges which its parent gives up. It ends with its parent.
type Root struct {
	requests io.WriteCloser
	replies  *json.Decoder
	done     chan struct{}
	err      error // set before done is closed
}

// An owner is the user of an environment, and its directory.
type owner struct {
	UID, GID int
	Dir      string
}

// A rootRequest asks for a signature, or for the start of a node. Only the first one, for [NodeName], has the last fields.
type rootRequest struct {
	Sign *modbundle.Digest

	Node string
	// Credentials has the contents of the node's credentials directory, by file name.
	Credentials map[string][]byte

	Owner   owner
	Options Options
	Servers []string
	Quiet   bool
}

type rootReply struct {
	Info      NodeInfo
	Dir       string
	Signature []byte
	Error     string
}

// StartRoot starts a Root for [Options.Root]. It prints the progress of its part to standard error.
func StartRoot() (*Root, error) {
	exe, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(exe, RootCommand)
	// Ctrl-C must reach only the parent, which stops the parts in order.
	cmd.Dir, cmd.Stderr, cmd.SysProcAttr = "/", os.Stderr, &syscall.SysProcAttr{Setsid: true}
	requests, inErr := cmd.StdinPipe()
	replies, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	r := &Root{requests: requests, replies: json.NewDecoder(replies), done: make(chan struct{})}
	go func() {
		defer close(r.done)
		r.err = cmd.Wait()
	}()
	return r, nil
}

// watch fails if the process ends before ctx is done.
func (r *Root) watch(ctx context.Context) error {
	select {
	case <-r.done:
		return errors.New("the process that runs the node has ended")
	case <-ctx.Done():
		return nil
	}
}

func (r *Root) stop() error {
	r.requests.Close()
	<-r.done
	return r.err
}

func (e *Env) startRoot(ctx context.Context, o Options) error {
	reply, err := e.askRoot(ctx, rootRequest{
		Node: NodeName, Owner: owner{os.Getuid(), os.Getgid(), e.Dir}, Options: o, Servers: e.Addresses, Quiet: o.Progress == nil,
	})
	if err != nil {
		return err
	}
	e.NodeInfo = reply.Info
	return os.Symlink(reply.Dir, e.Path(devdir.RootLink))
}

// askRoot adds the node's credentials to req, and waits until that node is ready.
func (e *Env) askRoot(ctx context.Context, req rootRequest) (reply rootReply, err error) {
	req.Credentials, err = readFiles(e.Path(provision.NodesDir, req.Node))
	if err != nil {
		return reply, err
	}
	return e.root.call(ctx, req)
}

// SignModule returns the signature that the nodes need for a module that is not built in, or nil if they need none.
func (e *Env) SignModule(ctx context.Context, digest modbundle.Digest) ([]byte, error) {
	if e.root == nil {
		return nil, nil
	}
	reply, err := e.root.call(ctx, rootRequest{Sign: &digest})
	return reply.Signature, err
}

func (r *Root) call(ctx context.Context, req rootRequest) (reply rootReply, _ error) {
	defer context.AfterFunc(ctx, func() { r.requests.Close() })()
	if err := errors.Join(json.NewEncoder(r.requests).Encode(req), r.replies.Decode(&reply)); err != nil {
		return reply, fmt.Errorf("ask the process that runs the node as root: %w", err)
	}
	if reply.Error != "" {
		return reply, errors.New(reply.Error)
	}
	return reply, nil
}

// readFiles returns the contents of the files in dir, without its subdirectories.
func readFiles(dir string) (map[string][]byte, error) {
	entries, err := os.ReadDir(dir)
	files := make(map[string][]byte)
	for _, entry := range entries {
		if data, readErr := os.ReadFile(filepath.Join(dir, entry.Name())); !errors.Is(readErr, syscall.EISDIR) {
			files[entry.Name()], err = data, errors.Join(err, readErr)
		}
	}
	return files, err
}

// ServeRoot is the main function of a [Root]. It runs the nodes that in asks for, until in ends.
func ServeRoot(ctx context.Context, in io.Reader, out io.Writer, progress func(format string, args ...any)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	requests := make(chan rootRequest, 1) // the parent awaits each reply
	go func() {
		defer cancel()
		for decoder := json.NewDecoder(in); ; {
			var req rootRequest
			if decoder.Decode(&req) != nil {
				return
			}
			requests <- req
		}
	}()
	s := &rootServer{env: &Env{progress: progress}}
	s.supervising, ctx = errgroup.WithContext(ctx)
	for {
		select {
		case <-ctx.Done():
			return s.close()
		case req := <-requests:
			var reply rootReply
			if req.Sign != nil {
				reply.Signature = modbundle.Sign(s.moduleKey, *req.Sign)
			} else if err := s.start(ctx, req); err != nil {
				reply.Error = err.Error()
			}
			reply.Info, reply.Dir = s.env.NodeInfo, s.env.Dir
			_ = json.NewEncoder(out).Encode(reply) // if the parent is gone, in ends too
		}
	}
}

type rootServer struct {
	env         *Env
	supervising *errgroup.Group
	state       io.Closer // nil until it is open
	moduleKey   ed25519.PrivateKey
	isTemporary bool
}

func (s *rootServer) start(ctx context.Context, req rootRequest) (err error) {
	e := s.env
	if req.Node == EmptyNodeName {
		if err := e.saveCredentials(req); err != nil {
			return err
		}
		return e.startEmptyNode(ctx)
	}
	if req.Quiet {
		e.progress = func(string, ...any) {}
	}
	e.user, e.Addresses = &req.Owner, req.Servers
	e.Exe, err = os.Executable()
	if err != nil {
		return err
	}
	e.Dir, s.state, err = openRootState(ctx, req)
	if err != nil {
		return fmt.Errorf("create the node's state directory: %w", err)
	}
	e.removeLeftovers()
	if err := e.saveCredentials(req); err != nil {
		return err
	}
	s.moduleKey, err = e.openModuleKey()
	if err != nil {
		return fmt.Errorf("create the key for modules: %w", err)
	}
	err = e.startNodeAndWorkloads(ctx, req.Options)
	for _, p := range e.Procs() {
		e.share(p.LogFile)
	}
	if err == nil {
		s.isTemporary = req.Options.Temporary // after a failure, the logs stay
		s.supervising.Go(func() error { return e.Supervise(ctx, e.progress) })
	}
	return err
}

func (s *rootServer) close() error {
	err := errors.Join(s.supervising.Wait(), s.env.Close())
	if s.isTemporary {
		err = errors.Join(err, os.RemoveAll(s.env.Dir))
	}
	if s.state != nil {
		s.state.Close()
	}
	return err
}
