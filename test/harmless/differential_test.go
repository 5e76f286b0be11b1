//go:build e2e

package harmless

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"

	"trivet/dev/launch"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// date matches the one thing in which two answers of a server may differ.
var date = regexp.MustCompile(`\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT`)

// A stage holds the servers, and the state of the filter beside which scripts run.
type stage struct {
	t       *testing.T
	cluster *harness.Cluster
	servers []echoServer
	// scripts counts those that have been compared.
	scripts atomic.Int64
	// nextPhase is closed and replaced when the filter has started or ended.
	nextPhase atomic.Pointer[chan struct{}]
	// active is set while the filter cannot end. Visits of the developer hold visits for reading.
	active atomic.Bool
	visits sync.RWMutex
}

// A talk is one run of a script. The seed decides what it sends.
type talk struct {
	*stage
	server echoServer
	port   uint16
	seed   uint64
	random *rand.Rand
	// lingers makes it keep its connection into the next phase. isNew is set if the filter was active when it connected.
	lingers, isNew bool
	conn           net.Conn
	sent           []string
	ended          string
}

// TestStrangersSeeNoDifference is the test of promise P10. Each generated script runs twice against
// a real server that echoes what it sees: on a control port, and on a port whose filter keeps starting
// and ending. The caller must get the same. Set TRIVET_SEED to repeat the scripts of a run.
func TestStrangersSeeNoDifference(t *testing.T) {
	s := newStage(t)
	seed, _ := strconv.ParseUint(os.Getenv("TRIVET_SEED"), 10, 64)
	seed = cmp.Or(seed, uint64(rand.Uint32()))
	t.Logf("TRIVET_SEED=%d", seed)
	ctx, cancel := context.WithCancel(t.Context())
	var callers sync.WaitGroup
	defer func() {
		cancel()
		close(*s.nextPhase.Load())
		callers.Wait()
		t.Logf("%d scripts were compared", s.scripts.Load())
	}()
	const callersPerServer = 6
	for i := range uint64(callersPerServer * len(s.servers)) {
		callers.Go(func() {
			for n := uint64(0); ctx.Err() == nil && !t.Failed(); n++ {
				s.compare(s.servers[i/callersPerServer], seed<<32+i<<24+n, i%callersPerServer > 0)
			}
		})
	}
	for round := range needs.Scale(3, 24) {
		s.runPhase(false)
		i := s.startFilter(fmt.Sprint("round-", round))
		s.runPhase(true)
		i.Interrupt(t)
	}
	s.runPhase(false)
}

// TestApplicationDecides checks some answers beside a filter against their right values.
func TestApplicationDecides(t *testing.T) {
	s := newStage(t)
	s.startFilter("mine")
	talkTo := func(name string) *talk {
		server := s.servers[slices.IndexFunc(s.servers, func(s echoServer) bool { return s.name == name })]
		return s.newTalk(server, server.filtered, 0)
	}
	for _, tt := range [][2]string{
		{"python", "X-A: folded\r\n line"},
		{"python", "X A: space"},
		{"python", "Content-Length: 0\r\nContent-Length: 0"},
		{"python", "Transfer-Encoding: identity"},
		{"go", "X-A: folded\r\n line"},
		{"go", "Content-Length: 0\r\nContent-Length: 0"},
	} {
		talk := talkTo(tt[0])
		h := newHTTP1Talk(talk, talk.dial())
		h.exchange(postHead+"\r\n", postHead+tt[1]+"\r\n\r\n")
		if got := h.seen.String(); strings.Count(got, "HTTP/1.1 200 OK") != 2 {
			t.Errorf("%s answers %q with %q, want status 200", tt[0], tt[1], got)
		}
		h.conn.Close()
	}
	for want, request := range map[string]http2Request{
		`":scheme","https"`: get("https", "/"), `":path","/sale/50%"`: get("http", "/sale/50%"), `":protocol","websocket"`: webSocket,
	} {
		h := &http2Talk{talk: talkTo("node-h2")}
		h.connect()
		for range 2 { // the second time, the connection has also led to the developer
			if got := h.exchange(request)[0]; !strings.Contains(got, `":status" = "200"`) || !strings.Contains(got, want) {
				t.Errorf("got %q, want status 200 from a server that saw %s", got, want)
			}
			s.visits.RLock()
			h.visitDeveloper()
		}
		h.conn.Close()
	}
}

func newStage(t *testing.T) *stage {
	s := &stage{t: t, cluster: harness.Start(t)}
	s.servers = startEchoServers(t, s.cluster)
	s.nextPhase.Store(new(make(chan struct{})))
	for _, server := range s.servers {
		for _, port := range []uint16{server.control, server.filtered} {
			wait.For(t, waitTimeout, server.name+" listens", func() error {
				conn, err := dialPod(t.Context(), s.cluster, port)
				if err == nil {
					conn.Close()
				}
				return err
			})
		}
	}
	return s
}

func dialPod(ctx context.Context, c *harness.Cluster, port uint16) (net.Conn, error) {
	return launch.Dial(ctx, c.DownstreamNS.NS, netip.AddrPortFrom(c.V4.Addr().Addr(), port).String())
}

func (s *stage) startFilter(name string) *harness.Intercept {
	answer := func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("X-Conn", developer)
	}
	o := harness.InterceptOptions{
		Name: name, LocalPort: serveLocally(s.t, answer), Port: fmt.Sprint(s.servers[0].filtered), Args: []string{"-H", "x-dev: me"},
	}
	for _, server := range s.servers[1:] {
		o.Args = append(o.Args, fmt.Sprintf("--port=%d:%d", serveLocally(s.t, answer), server.filtered))
	}
	return startIntercept(s.t, s.cluster, o)
}

func startIntercept(t *testing.T, c *harness.Cluster, o harness.InterceptOptions) *harness.Intercept {
	i := c.StartIntercept(t, o)
	i.Await(t, waitTimeout, "active", 0)
	return i
}

// runPhase wakes the callers that linger, and waits until enough scripts have run.
func (s *stage) runPhase(active bool) {
	const scriptsPerPhase = 250
	s.active.Store(active)
	close(*s.nextPhase.Swap(new(make(chan struct{}))))
	enough := s.scripts.Load() + scriptsPerPhase
	wait.For(s.t, 2*waitTimeout, "the scripts have run", func() error {
		if n := enough - s.scripts.Load(); n > 0 && !s.t.Failed() {
			return fmt.Errorf("%d are left", n)
		}
		return nil
	})
	s.visits.Lock()
	defer s.visits.Unlock()
	s.active.Store(false)
	if s.t.Failed() {
		s.t.FailNow()
	}
}

func (s *stage) newTalk(server echoServer, port uint16, seed uint64) *talk {
	return &talk{stage: s, server: server, port: port, seed: seed, random: rand.New(rand.NewPCG(seed, 0))}
}

func (s *stage) compare(server echoServer, seed uint64, lingers bool) {
	direct, filtered := s.newTalk(server, server.control, seed), s.newTalk(server, server.filtered, seed)
	filtered.lingers = lingers
	if diff := gocmp.Diff(direct.run(), filtered.run()); diff != "" {
		s.t.Errorf("%v sent:\n%s\nand got (-direct +beside a filter):\n%.3000s", filtered, strings.Join(filtered.sent, "\n"), diff)
	}
	s.scripts.Add(1)
}

func (t *talk) String() string { return fmt.Sprintf("script %#x for %s", t.seed, t.server.name) }

func (t *talk) run() string {
	converse := t.talkHTTP1
	if t.server.isHTTP2 {
		converse = t.talkHTTP2
	}
	return date.ReplaceAllString(converse(), "DATE")
}

// dial returns a connection that is closed, if it fails.
func (t *talk) dial() net.Conn {
	t.isNew = t.active.Load()
	conn, err := dialPod(t.t.Context(), t.cluster, t.port)
	if err != nil {
		t.t.Errorf("%v: %v", t, err)
		return new(net.TCPConn)
	}
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	return conn
}

// pause comes between two steps. If it returns true, the caller must visit the developer and then call endVisit.
func (t *talk) pause() (visit bool) {
	visit = t.random.IntN(3) == 0
	if t.lingers {
		<-*t.nextPhase.Load()
		t.lingers = t.seed%2 == 0 // some outlast several filters
		_ = t.conn.SetDeadline(time.Now().Add(waitTimeout))
	}
	t.visits.RLock()
	visit = visit && t.port == t.server.filtered && t.isNew && t.active.Load()
	if !visit {
		t.endVisit()
	}
	return visit
}

func (t *talk) endVisit() { t.visits.RUnlock() }

func pick[T any](t *talk, choices ...T) T { return choices[t.random.IntN(len(choices))] }

// text returns from 3 to about limit letters.
func (t *talk) text(limit int) string {
	b := make([]byte, 3+t.random.IntN(limit))
	for i := range b {
		b[i] = 'a' + byte(t.random.Uint32()%26)
	}
	return string(b)
}

// describeError says how a connection has ended, without its addresses.
func describeError(err error) string {
	switch {
	case err == nil, errors.Is(err, io.EOF):
		return "closed"
	case errors.Is(err, syscall.ECONNRESET):
		return "reset"
	}
	return err.Error()
}
