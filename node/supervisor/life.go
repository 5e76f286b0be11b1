package supervisor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/google/uuid"

	"trivet/node/ipc"
)

// watchEvery is how often the heartbeat is looked at.
const watchEvery = 50 * time.Millisecond

// errHang says that a traffic process was killed for its silence.
var errHang = errors.New("it showed no heartbeat and was killed")

// child is one traffic process. It is its handoff.Handler, too.
type child struct {
	holder *Supervisor
	// name tells it from the other processes of the node.
	name   string
	proc   *os.Process
	server *ipc.Server
	began  time.Time
	// sentBeat is when the last beat came as a message, by the holder's clock; 0: none
	// did.
	sentBeat atomic.Int64
	exited   chan error // capacity 1; what Wait returned

	mu         sync.Mutex
	status     ipc.Status // guarded by mu
	childState            // guarded by mu
}

// childState is what Run acts upon.
type childState struct {
	// greeted: it has its welcome. ready: it could serve. retired: it takes nothing any
	// more, and these sessions have carriers to it.
	greeted, ready, retired bool
	sessions                []string
	// ended: it has, as which kind that counts, and how.
	ended  bool
	reason string
	err    error
}

func (l *child) heard() childState {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.childState
}

// say changes what Run acts upon.
func (l *child) say(f func(*childState)) {
	l.mu.Lock()
	f(&l.childState)
	l.mu.Unlock()
	l.holder.poke()
}

// start starts a traffic process, which is watched to its end.
func (h *Supervisor) start() (*child, error) {
	server, socket, err := ipc.Pair()
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	cmd := h.cfg.Command()
	cmd.ExtraFiles = []*os.File{socket}
	// A group of its own: what a terminal sends to the foreground is for the
	// holder, which then tells the traffic process.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		server.Close()
		return nil, fmt.Errorf("start traffic process: %w", err)
	}
	return h.newLife(uuid.NewString(), cmd.Process, server, cmd.Wait), nil
}

// newLife makes the life of a process that runs.
func (h *Supervisor) newLife(name string, proc *os.Process, server *ipc.Server, wait func() error) *child {
	l := &child{holder: h, name: name, proc: proc, server: server, began: time.Now(), exited: make(chan error, 1)}
	go func() { l.exited <- wait() }()
	return l
}

// follow serves and watches the process to its end.
func (l *child) follow() {
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	go func() { served <- l.server.Serve(ctx, l) }()
	reason, err := l.watch(served)
	cancel()
	l.server.Close()
	<-served
	l.say(func(s *childState) { s.ended, s.reason, s.err = true, reason, err })
}

// beatAge returns the age of the heartbeat; ok is false before the first. The process
// that serves shows it in the shared map, if there is one.
func (l *child) beatAge() (age time.Duration, ok bool) {
	h := l.holder
	if h.pods.beat != nil && h.current() == l {
		age, ok, err := h.pods.beat.Age()
		return age, ok && err == nil
	}
	at := l.sentBeat.Load()
	return h.now() - time.Duration(at), at != 0
}

// beats tells whether the process has shown a heartbeat that is not stale.
func (l *child) beats() bool {
	age, ok := l.beatAge()
	return ok && age <= time.Since(l.began) && age <= l.holder.cfg.HangAfter
}

// watch returns when the process has ended, by itself or because it hung. served has
// what Serve returns, and has it again afterwards.
func (l *child) watch(served chan error) (reason string, err error) {
	h := l.holder
	tick := time.NewTicker(watchEvery)
	defer tick.Stop()
	beaten, last := false, time.Now()
	for {
		select {
		case err := <-l.exited:
			return restartExit, exitError(err)
		case err := <-served:
			// Its descriptors are in order; what it says is not, or it is about
			// to end.
			served <- nil
			if err != nil {
				h.cfg.Logger.Error("traffic process does not keep to the protocol and is killed", "err", err)
				l.kill()
				return restartExit, errors.Join(err, exitError(<-l.exited))
			}
			return l.awaitExit()
		case <-tick.C:
			now := time.Now()
			pause := now.Sub(last)
			last = now
			if l.beats() {
				beaten = true
				continue
			}
			// Who was not running itself cannot say that the other was not.
			if pause > h.cfg.HangAfter/2 || (!beaten && time.Since(l.began) < h.cfg.StartWithin) {
				continue
			}
			h.cfg.Logger.Error("traffic process shows no heartbeat and is killed", "pid", l.proc.Pid)
			l.kill()
			return restartHang, errors.Join(errHang, exitError(<-l.exited))
		}
	}
}

// awaitExit waits for a process that has closed its socket.
func (l *child) awaitExit() (string, error) {
	timer := time.NewTimer(l.holder.cfg.HangAfter)
	defer timer.Stop()
	select {
	case err := <-l.exited:
		return restartExit, exitError(err)
	case <-timer.C:
		l.kill()
		return restartExit, errors.Join(errors.New("it closed its socket and did not end"), exitError(<-l.exited))
	}
}

// kill ends the process at once. It reaches one that is stopped, too.
func (l *child) kill() { _ = l.proc.Kill() }

// exitError says how a process ended, also when it was with status 0: it was
// not asked to.
func exitError(err error) error {
	if err == nil {
		return errors.New("it ended by itself")
	}
	return err
}

// Welcome implements handoff.Handler. What a traffic process before this one has armed
// is disarmed first, unless that one still serves: the new one beats before it can know
// what the manager wants.
func (l *child) Welcome(int) (ipc.Welcome, *os.File, error) {
	h := l.holder
	l.say(func(s *childState) { s.greeted = true })
	successor := h.current() != l
	if !successor {
		if err := h.pods.disarm(); err != nil {
			return ipc.Welcome{}, nil, err
		}
	}
	w := ipc.Welcome{
		BootID: h.cfg.BootID, Backend: h.Backend(), Reason: h.cfg.Reason,
		AttachedPods: h.pods.uids(), Settings: h.cfg.Settings, Process: l.name, Successor: successor,
	}
	if h.pods.beat == nil {
		return w, nil, nil
	}
	f, err := h.pods.beat.File()
	return w, f, err
}

// errOther: a process that does not serve has no say in what is attached.
var errOther = errors.New("the pods are another process's")

// Attach implements handoff.Handler.
func (l *child) Attach(ctx context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	if l.holder.current() != l {
		return ipc.Attached{}, nil, errOther
	}
	return l.holder.Attach(ctx, r)
}

// Detach implements handoff.Handler.
func (l *child) Detach(uid string) error {
	if l.holder.current() != l {
		return errOther
	}
	return l.holder.Detach(uid)
}

// Heartbeat implements handoff.Handler.
func (l *child) Heartbeat() { l.sentBeat.Store(int64(l.holder.now())) }

func (l *child) notice() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.status.Warning
}

// Status implements handoff.Handler.
func (l *child) Status(s ipc.Status) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.status = s
}

func (l *child) connected() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.status.Connected
}

// Ready implements handoff.Handler.
func (l *child) Ready() { l.say(func(s *childState) { s.ready = true }) }

// Retired implements handoff.Handler.
func (l *child) Retired(sessions []string) {
	l.Heartbeat() // by messages from now on
	l.say(func(s *childState) { s.retired, s.sessions = true, sessions })
}

// PassConn implements handoff.Handler.
func (l *child) PassConn(process string, conn *os.File, first []byte) error {
	for _, other := range l.holder.all() {
		if other.name == process && other != l {
			return other.server.SendConn(conn, first)
		}
	}
	return fmt.Errorf("there is no process %s", process)
}

// Listen implements handoff.Handler.
func (l *child) Listen() (*os.File, error) { return l.holder.direct.file() }
