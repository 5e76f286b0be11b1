package hostsfile

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"trivet/internal/sys/fsutil"
	"trivet/internal/sys/sockutil"
)

const (
	// lockTimeout bounds the wait for the helpers of other sessions.
	lockTimeout = 30 * time.Second
	// ownerSuffix ends the name of the file that a helper locks while it lives.
	ownerSuffix = ".session"
)

// RunHelper does not return if [StartHelper] started the process. Otherwise it only accepts the connection
// that [ShareHelper] has passed on. Call it at the beginning of main.
func RunHelper() {
	if len(os.Args) < 4 || os.Args[1] != command {
		acceptShared()
		return
	}
	conn, err := connect(os.Args[2], os.Args[3:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "trivet", command+":", err)
		os.Exit(1)
	}
	if conn != nil {
		ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP)
		context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
		s := &server{path: Path(), dir: lockDir(), policy: Policy{Namespace: os.Args[3], Names: os.Args[4:]}, network: new(systemNetwork)}
		s.serve(conn)
	}
	os.Exit(0)
}

// A network changes a system's network for one session.
type network interface {
	// open removes the network settings that dead sessions have left. It returns why Redirects
	// cannot be used on a system that needs them, or "".
	open(owner string, alive map[string]bool) (noRedirects string)
	// prepare makes addresses available for binding.
	prepare(addrs []netip.Addr) error
	// apply sets the session's redirects, given the records of all sessions.
	apply(redirects []Redirect, all []Record) error
	// isIntact reports whether the effects of apply are still there.
	isIntact() bool
	// flushCache makes the system's resolver read the hosts file again.
	flushCache()
	// close undoes the effects of open and prepare that remain after the last apply.
	close() error
}

// A server is the helper of one session.
type server struct {
	path, dir string // of the hosts file, and of the locks
	policy    Policy
	network   network

	owner   string
	state   State
	refused map[string]Cause
	// written describes the hosts file as of the last sync. It is nil if that has failed.
	written os.FileInfo
}

// serve returns when conn has ended and the session's changes are undone.
func (s *server) serve(conn net.Conn) {
	out := json.NewEncoder(conn)
	send := func(r reply, err error) {
		if err != nil {
			r.Error, r.InUse = err.Error(), errors.Is(err, sockutil.ErrAddrInUse)
		}
		_ = out.Encode(r) // the next read fails too
	}
	id := make([]byte, 4)
	_, _ = rand.Read(id)
	s.owner = hex.EncodeToString(id)
	alive, noRedirects, err := s.start()
	if err != nil {
		send(reply{}, errors.Join(err, s.stop(alive)))
		return
	}
	send(reply{NoRedirects: noRedirects}, nil)
	in := newSocketReader(conn)
	lines := bufio.NewScanner(in)
	lines.Buffer(nil, maxRequest)
	for lines.Scan() {
		var req request
		err := json.Unmarshal(lines.Bytes(), &req)
		if err == nil {
			err = s.handle(req, in)
		}
		send(reply{Refused: s.refused}, err)
	}
	s.state = State{}
	send(reply{}, errors.Join(s.sync(), s.stop(alive)))
}

// start takes the lock that shows the session to be alive, and cleans up after the dead.
func (s *server) start() (alive io.Closer, noRedirects string, err error) {
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return nil, "", err
	}
	unlock, err := s.lock()
	if err != nil {
		return nil, "", err
	}
	defer unlock.Close()
	alive, err = fsutil.TryLock(filepath.Join(s.dir, s.owner+ownerSuffix))
	if err != nil {
		return nil, "", err
	}
	owners, err := s.listAlive()
	if err != nil {
		return alive, "", err
	}
	noRedirects = s.network.open(s.owner, owners)
	return alive, noRedirects, s.edit(func(f *File) {
		f.Records = slices.DeleteFunc(f.Records, func(r Record) bool { return !owners[r.Owner] })
	})
}

// listAlive returns the owners whose helpers are running, and removes the files of all other owners.
func (s *server) listAlive() (map[string]bool, error) {
	entries, err := os.ReadDir(s.dir)
	owners := make(map[string]bool)
	for _, e := range entries {
		owner, ok := strings.CutSuffix(e.Name(), ownerSuffix)
		if !ok {
			continue
		}
		if lock, err := fsutil.TryLock(filepath.Join(s.dir, e.Name())); err != nil {
			owners[owner] = true
		} else {
			_, _ = lock.Close(), os.Remove(filepath.Join(s.dir, e.Name())) // or else the next helper does
		}
	}
	return owners, err
}

// stop undoes the effects of start. alive is the result of start, and may be nil.
func (s *server) stop(alive io.Closer) error {
	if alive == nil {
		return nil
	}
	err := s.network.close()
	_, _ = alive.Close(), os.Remove(filepath.Join(s.dir, s.owner+ownerSuffix))
	return err
}

// lock excludes the other helpers.
func (s *server) lock() (io.Closer, error) {
	ctx, cancel := context.WithTimeout(context.Background(), lockTimeout)
	defer cancel()
	return fsutil.Lock(ctx, filepath.Join(s.dir, "edit.lock"))
}

func (s *server) handle(req request, in *socketReader) error {
	if err := req.validate(); err != nil {
		return err
	}
	switch {
	case req.Prepare != nil:
		return s.network.prepare(req.Prepare)
	case req.Bind != nil:
		return in.bind(*req.Bind)
	case req.Publish != nil:
		s.state = *req.Publish
	case s.isIntact():
		return nil
	}
	return s.sync()
}

// validate checks the addresses. Names are refused one by one.
func (req request) validate() error {
	addrs := slices.Clone(req.Prepare)
	if req.Bind != nil {
		addrs = append(addrs, req.Bind.Addr())
	}
	if req.Publish != nil {
		for _, r := range req.Publish.Records {
			addrs = append(addrs, r.Addr)
		}
		for _, r := range req.Publish.Redirects {
			addrs = append(addrs, r.From.Addr.Addr())
		}
	}
	for _, addr := range addrs {
		if !Range.Contains(addr) {
			return fmt.Errorf("address %s is not in %s", addr, Range)
		}
	}
	return nil
}

func (s *server) isIntact() bool {
	now, err := os.Stat(s.path)
	if err != nil || s.written == nil {
		return false
	}
	unchanged := now.Size() == s.written.Size() && now.ModTime().Equal(s.written.ModTime())
	return unchanged && s.network.isIntact()
}

// sync makes the machine agree with s.state.
func (s *server) sync() error {
	s.written = nil
	unlock, err := s.lock()
	if err != nil {
		return err
	}
	defer unlock.Close()
	return s.edit(s.placeRecords)
}

// edit changes the hosts file and the network. The lock must be held.
func (s *server) edit(change func(*File)) error {
	var networkErr error
	changed, err := Edit(s.path, func(f *File) {
		change(f)
		networkErr = s.network.apply(s.state.Redirects, f.Records) // first, so that a name works once it resolves
	})
	if changed {
		s.network.flushCache()
	}
	if err = errors.Join(err, networkErr); err != nil {
		return err
	}
	s.written, err = os.Stat(s.path)
	return err
}

// placeRecords replaces the session's records in f. Records that stay keep their places, so that
// helpers do not answer each other's edits with further ones.
func (s *server) placeRecords(f *File) {
	defined, taken := f.OtherNames(), make(map[string]netip.Addr)
	if name, err := os.Hostname(); err == nil {
		defined[strings.ToLower(name)] = true
	}
	for _, r := range f.Records {
		if r.Owner != s.owner {
			taken[r.Name] = r.Addr
		}
	}
	s.refused = make(map[string]Cause)
	var accepted []Record
	missing := make(map[Record]bool)
	for _, r := range s.state.Records {
		r.Owner = s.owner
		switch other, isTaken := taken[r.Name]; {
		case s.policy.Check(r.Name) != nil:
			s.refused[r.Name] = CauseReserved
		case defined[r.Name]:
			s.refused[r.Name] = CauseDefined
		case isTaken && other != r.Addr:
			// Sessions may share a name only if they agree on its address.
			s.refused[r.Name] = CauseTaken
		default:
			accepted, missing[r] = append(accepted, r), true
		}
	}
	f.Records = slices.DeleteFunc(f.Records, func(r Record) bool {
		stays := r.Owner != s.owner || missing[r]
		delete(missing, r)
		return !stays
	})
	f.Records = append(f.Records, slices.DeleteFunc(accepted, func(r Record) bool { return !missing[r] })...)
}
