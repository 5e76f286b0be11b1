package deathwatch

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/internal/rpc/dialer"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

const (
	// rankDelay is how long each survivor waits for the one before it.
	rankDelay           = 100 * time.Millisecond
	minElectionInterval = time.Second
	redialTimeout       = 200 * time.Millisecond
	// dialTimeout is short so that watching resumes soon after a hang or partition.
	dialTimeout = 2 * time.Second
	// maxRedialDelay is the last delay between redials, about half of their total.
	maxRedialDelay = 64 * time.Millisecond
	retryMin       = 50 * time.Millisecond
	retryMax       = 200 * time.Millisecond
)

// Server is a voter.
type Server struct{ ID, Address string }

// Raft is the subset of the replica that a Watch uses.
type Raft interface {
	// Leader returns the known leader, or empty strings.
	Leader() (id, address string)
	// Term returns the current term.
	Term() uint64
	// VoteTerm returns the term of the last vote, waiting for one in progress.
	VoteTerm() uint64
	// LastEntry returns the position of the last log entry.
	LastEntry() (term, index uint64)
	// ElectNow starts an election.
	ElectNow() error
}

// Config configures a Watch.
type Config struct {
	// Self is this server's ID.
	Self string
	Raft Raft
	// Dial opens a watch connection.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Exchange sends evidence to another server and returns that server's.
	Exchange func(ctx context.Context, to Server, e Evidence) (Evidence, error)
	// MayLead, if set, reports whether this server may campaign.
	MayLead func() bool
	Logger  *slog.Logger
}

// A Watch monitors the other voters. It is safe for concurrent use.
type Watch struct {
	cfg Config
	// refused is replaced in tests.
	refused func(ctx context.Context, address string) bool

	started, unconfirmed atomic.Uint64

	mu       sync.Mutex
	watched  map[Server]context.CancelFunc
	voters   []Server
	tallies  map[leaderTerm]*tally
	lastElec time.Time
	lastTerm uint64
	wg       sync.WaitGroup
}

// New returns a Watch. Call Reconcile to start it.
func New(cfg Config) *Watch {
	return &Watch{cfg: cfg, refused: refused, watched: make(map[Server]context.CancelFunc), tallies: make(map[leaderTerm]*tally)}
}

// Reconcile sets the voters, including this server. The goroutines that it starts
// stop when ctx is done.
func (w *Watch) Reconcile(ctx context.Context, voters []Server) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.voters = w.voters[:0]
	keep := make(map[Server]bool)
	for _, v := range voters {
		w.voters = append(w.voters, v)
		if v.ID == w.cfg.Self {
			continue
		}
		keep[v] = true
		if w.watched[v] == nil {
			wctx, cancel := context.WithCancel(ctx)
			w.watched[v] = cancel
			panics.Go(wctx, &w.wg, func(ctx context.Context) { w.watchServer(ctx, v) })
		}
	}
	for v, cancel := range w.watched {
		if !keep[v] {
			cancel()
			delete(w.watched, v)
		}
	}
}

// Wait waits for the goroutines that Reconcile started. A later Reconcile starts them again.
func (w *Watch) Wait() {
	w.wg.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.watched)
}

// Elections returns the number of elections started.
func (w *Watch) Elections() uint64 { return w.started.Load() }

// Unconfirmed returns the number of observed exits that no majority confirmed.
func (w *Watch) Unconfirmed() uint64 { return w.unconfirmed.Load() }

func (w *Watch) watchServer(ctx context.Context, s Server) {
	boot := ""
	for failures := 0; ctx.Err() == nil; failures++ {
		dctx, cancel := context.WithTimeout(ctx, dialTimeout)
		conn, err := w.cfg.Dial(dctx, s.Address)
		cancel()
		if err == nil {
			failures = 0
			w.cfg.Logger.Debug("watching a server", "watched", s.ID)
			w.watchConn(ctx, conn, s, &boot)
			if ctx.Err() == nil {
				w.handleDisconnect(ctx, s, false)
			}
		}
		// No jitter: retryMax is a hard bound on how long a server goes unwatched.
		_ = retry.Sleep(ctx, retry.Delay(retryMin, retryMax, failures)) // the loop checks ctx
	}
}

// watchConn blocks until conn closes. boot tracks the server's last known boot ID.
func (w *Watch) watchConn(ctx context.Context, conn net.Conn, s Server, boot *string) {
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	defer conn.Close()
	if g, ok := readGreeting(conn); ok {
		switch {
		case g.id != s.ID, *boot != "" && *boot != g.boot:
			// A different process now owns the port.
			w.handleDisconnect(ctx, s, true)
		default:
			w.withdraw(s.ID)
		}
		if g.id == s.ID {
			*boot = g.boot
		}
	}
	// No data follows the greeting, so this returns only on close.
	_, _ = io.Copy(io.Discard, conn)
}

// handleDisconnect starts an election if s is the leader and has exited. replaced
// means that another process owns its port.
func (w *Watch) handleDisconnect(ctx context.Context, s Server, replaced bool) {
	term := w.cfg.Raft.Term()
	leader, _ := w.cfg.Raft.Leader()
	if leader != s.ID {
		w.cfg.Logger.Debug("watch connection to a follower closed", "watched", s.ID, "leader", leader)
		return
	}
	if !replaced && !w.refused(ctx, s.Address) {
		w.cfg.Logger.Debug("watch connection to the leader closed, but its port is open", "watched", s.ID)
		return
	}
	rank, agreed := w.awaitQuorum(ctx, leaderTerm{s.ID, term})
	if !agreed {
		return
	}
	if rank > 0 && retry.Sleep(ctx, time.Duration(rank)*rankDelay) != nil {
		return
	}
	w.elect(s.ID, term)
}

// elect starts an election unless another server has started or won one.
func (w *Watch) elect(dead string, term uint64) {
	if w.cfg.MayLead != nil && !w.cfg.MayLead() {
		w.cfg.Logger.Info("leader process exited; this server is not eligible to campaign", "leader", dead)
		return
	}
	if id, _ := w.cfg.Raft.Leader(); id != dead && id != "" {
		return
	}
	// Campaigning now would depose the candidate this server voted for, which is
	// common on slow disks.
	if vote := w.cfg.Raft.VoteTerm(); vote > term {
		w.cfg.Logger.Debug("leader process exited; already voted for another server", "leader", dead, "term", vote)
		return
	}
	w.mu.Lock()
	// Rate-limit only within a term. A new term means that the last election
	// succeeded.
	if w.lastTerm == term && time.Since(w.lastElec) < minElectionInterval {
		w.mu.Unlock()
		return
	}
	w.lastElec, w.lastTerm = time.Now(), term
	w.started.Add(1)
	w.mu.Unlock()
	w.cfg.Logger.Info("the leader's process is gone, starting an election", "leader", dead)
	if err := w.cfg.Raft.ElectNow(); err != nil {
		w.cfg.Logger.Warn("failed to start election", "err", err)
	}
}

// refused reports whether address refuses connections. It redials briefly, because
// an exiting process may close its connections a few milliseconds before its
// listener.
func refused(ctx context.Context, address string) bool {
	for wait := time.Millisecond; ; wait *= 2 {
		dialCtx, cancel := context.WithTimeout(ctx, redialTimeout)
		conn, err := dialer.Server{}.Dial(dialCtx, address)
		cancel()
		if err == nil {
			conn.Close()
		}
		if errors.Is(err, syscall.ECONNREFUSED) {
			return true
		}
		if wait > maxRedialDelay || retry.Sleep(ctx, wait) != nil {
			return false
		}
	}
}

// A greeting identifies the process that accepted a watch connection.
type greeting struct{ id, boot string }

// uuidLen is the length of a UUID as text.
const uuidLen = 36

// greetTimeout bounds the writing of a greeting.
const greetTimeout = 2 * time.Second

// readGreeting reads a greeting and reports whether it is well formed.
func readGreeting(conn net.Conn) (greeting, bool) {
	var buf [2*uuidLen + 1]byte
	if _, err := io.ReadFull(conn, buf[:]); err != nil || buf[2*uuidLen] != '\n' {
		return greeting{}, false
	}
	return greeting{id: string(buf[:uuidLen]), boot: string(buf[uuidLen : 2*uuidLen])}, true
}

// Accept greets watch connections from ln with this server's id and boot id,
// both UUIDs, and holds them until they end or ln is closed.
func Accept(ln net.Listener, id, boot string) {
	var wg sync.WaitGroup
	defer wg.Wait()
	listening, cancel := context.WithCancel(context.Background())
	defer cancel()
	for {
		conn, err := ln.Accept()
		if err != nil {
			return
		}
		wg.Go(func() {
			defer panics.Recover(nil)
			defer conn.Close()
			defer context.AfterFunc(listening, func() { conn.Close() })()
			if conn.SetWriteDeadline(time.Now().Add(greetTimeout)) == nil {
				// On failure the read below fails too.
				_, _ = io.WriteString(conn, id+boot+"\n")
			}
			_, _ = io.Copy(io.Discard, conn)
		})
	}
}
