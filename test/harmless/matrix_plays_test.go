//go:build e2e

package harmless

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/time/rate"

	"trivet/client"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	// requestTimeout is reached only by a request that is lost.
	requestTimeout = 30 * time.Second
	// burstSize is the number of requests that a client usually sends at the same time.
	burstSize = 4
	// backgroundRate bounds the requests per second while a command starts or ends, to leave it some CPU time.
	backgroundRate = 200
)

// A matrix has what all cells share.
type matrix struct {
	cluster *harness.Cluster
	ledger  ledger
	servers map[string]*harness.Process
	drivers map[string]*driver
	// key is the owner's, dir is for temporary files, and spare is the socket of the spare server.
	key, dir, spare string
	curl            string
	proxyPaths      map[string]string
	hasCompiledJava bool
}

// newMatrix starts only the programs that the cells need.
func newMatrix(t *testing.T, cells []cell) *matrix {
	m := &matrix{curl: requirePrograms(t), dir: t.TempDir(), servers: map[string]*harness.Process{}, drivers: map[string]*driver{}}
	m.ledger.requests = map[string]*request{}
	m.proxyPaths = map[string]string{"nginx": harness.NGINX.Path(t), "haproxy": harness.HAProxy.Path(t)}
	m.spare = m.serveEcho(t, onSpare, "unix", m.dir+"/spare").String()
	m.cluster = harness.Start(t)
	m.cluster.Pod.Sysctl(t, "ipv4/ip_unprivileged_port_start", "1024")
	m.cluster.Pod.Sysctl(t, "core/somaxconn", fmt.Sprint(podBacklog))
	// With SYN cookies, a full backlog resets some direct callers, by chance.
	m.cluster.Pod.Sysctl(t, "ipv4/tcp_syncookies", "0")
	for _, c := range cells {
		if name := c.pair.server; m.servers[name] == nil {
			m.servers[name] = m.launchServer(t, name)
		}
		if program := c.pair.client.program; m.drivers[program] == nil {
			m.drivers[program] = m.startDriver(t, program)
		}
	}

	getenv := func(key string) string { return map[string]string{"TRIVET_CONFIG": m.cluster.Dev.ContextFile}[key] }
	user, err := client.LoadContext(client.LoadOptions{Context: harness.ClientContext, Getenv: getenv})
	if err != nil {
		t.Fatal(err)
	}
	m.key, err = user.Key(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	m.awaitServers(t)
	return m
}

func (m *matrix) podAddress(port int) string {
	return netip.AddrPortFrom(m.cluster.V4.Addr().Addr(), uint16(port)).String()
}

// A play is the run of a setting: one node, one command, and all of its cells at the same time.
type play struct {
	*matrix
	setting setting
	scene   scene
	t       *testing.T
	// sides has each cell's own side, followed by its control.
	sides []*side
	phase string
	cli   *harness.Process
	// printed is the command's standard output.
	printed output
}

// A side is a client that calls one port. Its methods run on one goroutine at a time.
type side struct {
	play      *play
	pair      pair
	port      int
	isControl bool
	session   session
	requests  []*request
	// wanted has the owner's requests that must reach the laptop, or be caught.
	wanted []*request
	// kept has a request from the start of a connection that must last until the end, or is nil.
	kept *request
	// isStuck is set once a request of the session has timed out. Further ones would only make the run slow.
	isStuck bool
}

func (m *matrix) play(t *testing.T, s setting, pairs []pair) {
	startConfinedNode(t, m.cluster, s.capabilities)
	p := &play{matrix: m, setting: s, scene: scenes[s.scene], t: t}
	for _, pair := range pairs {
		for _, ports := range []string{s.ports, control} {
			port := serverPort(pair.server, pair.client.protocol(), ports)
			p.sides = append(p.sides, &side{play: p, pair: pair, port: port, isControl: ports == control})
		}
	}
	defer p.each("", (*side).closeSession)

	p.each(beforeStart, func(s *side) {
		s.reopen()
		s.sendInOrder(s.newStranger())
		s.keep(s.requests[0])
		s.sendBurst()
	})
	p.underTraffic(starting, p.startCommand)
	p.scene.act(p)
	if s.command == "catch" {
		p.awaitCaught()
	}
	p.underTraffic(stopping, p.stopCommand)
	p.each(stopped, (*side).sendBurst)
	m.awaitServers(t)
	p.judge()
}

// each runs a step of all sides at the same time.
func (p *play) each(phase string, step func(*side)) {
	p.phase = phase
	var wg sync.WaitGroup
	for _, s := range p.sides {
		wg.Go(func() { step(s) })
	}
	wg.Wait()
}

// underTraffic calls action while strangers send requests on all sides.
func (p *play) underTraffic(phase string, action func()) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(p.t.Context())
	defer cancel()
	limiter := rate.NewLimiter(backgroundRate, burstSize)
	wg.Go(func() {
		p.each(phase, func(s *side) {
			s.sendBurst()
			for limiter.WaitN(ctx, burstSize) == nil {
				s.sendBurst()
			}
		})
	})
	action()
}

// startCommand starts the intercept or the catch with the default flags for a key, and waits until it has all ports.
func (p *play) startCommand() {
	args, ready := []string{"intercept", harness.Workload, "-o", "jsonl"}, `"event":"active"`
	if p.setting.command == "catch" {
		args, ready = []string{"catch", harness.Workload, "-o", "jsonl", "--count=0", "--key=mine", "--slower-than=1ns"}, "Waiting for requests"
	}
	ports := map[int]bool{}
	for _, s := range p.sides {
		if !s.isControl && !ports[s.port] {
			ports[s.port] = true
			laptop := p.serveEcho(p.t, onLaptop, "tcp", "127.0.0.1:0").(*net.TCPAddr)
			args = append(args, fmt.Sprintf("--port=%d:%d", laptop.Port, s.port))
		}
	}
	p.cli = harness.Launch(p.t, harness.Command{
		Name: p.setting.command, Path: harness.Binary(p.t), Args: args, Stdout: &p.printed,
		Env: append(p.cluster.Env(harness.ClientContext), "XDG_STATE_HOME="+p.t.TempDir()),
	})
	err := p.cli.WaitUntil(harness.Deadline(p.t, waitTimeout), func() error {
		if !strings.Contains(p.printed.String()+p.cli.Stderr(), ready) {
			return fmt.Errorf("it has not printed %s", ready)
		}
		return nil
	})
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *play) stopCommand() {
	if !p.cli.Running() {
		p.t.Fatalf("the command has ended early: %s", p.cli.Stderr())
	}
	if err := p.cli.Signal(syscall.SIGINT); err != nil {
		p.t.Fatal(err)
	}
	if _, err := p.cli.Wait(harness.Deadline(p.t, waitTimeout)); err != nil {
		p.t.Fatal(err)
	}
}

// awaitCaught gives the catch time to print the wanted requests. Each cell reports those that it lacks.
func (p *play) awaitCaught() {
	_ = wait.Poll(harness.Deadline(p.t, requestTimeout), func() error {
		for _, s := range p.sides {
			if missed := s.listMissed(); len(missed) > 0 {
				return errors.New(missed[0].id)
			}
		}
		return nil
	})
}

// open starts a session. If that fails, so do the session's requests.
func (s *side) open(failsOver bool) session {
	opened, err := s.play.open(harness.Deadline(s.play.t, waitTimeout), s.pair.client, s.play.podAddress(s.port), failsOver)
	if err != nil {
		s.play.t.Errorf("start %v: %v", s.pair.client, err)
		return newSession(func(context.Context, *request) string { return failed + err.Error() }, func() {})
	}
	return opened
}

// reopen replaces the session, so that the next request is the first on its connection.
func (s *side) reopen() {
	s.closeSession()
	s.session = s.open(s.play.scene.failsOver)
	s.kept, s.isStuck = nil, false
}

func (s *side) closeSession() {
	if s.session.close != nil {
		s.session.close()
	}
}

// keep notes that the connection of a stranger's request must last. A proxy may close any of its own.
func (s *side) keep(r *request) {
	if s.pair.client.sharesConnection() && !s.pair.client.isProxy() {
		s.kept = r
	}
}

func (s *side) newRequest(key string) *request {
	r := s.play.ledger.newRequest(s.pair.client.protocol(), key)
	r.phase = s.play.phase
	s.requests = append(s.requests, r)
	return r
}

func (s *side) newStranger() *request { return s.newRequest("") }

func (s *side) newStrangers(n int) (requests []*request) {
	for range n {
		requests = append(requests, s.newStranger())
	}
	return requests
}

// newOwner returns a request with the key, which may stay in the pod.
func (s *side) newOwner() *request { return s.newRequest(s.play.key) }

// newWanted returns a request with the key, which the command must get.
func (s *side) newWanted() *request {
	r := s.newOwner()
	if !s.isControl {
		s.wanted = append(s.wanted, r)
	}
	return r
}

func (s *side) send(requests ...*request) {
	ctx, cancel := context.WithTimeout(s.play.t.Context(), requestTimeout)
	defer cancel()
	s.session.send(ctx, requests...)
	s.isStuck = ctx.Err() != nil
}

func (s *side) sendBurst() {
	if !s.isStuck {
		s.send(s.newStrangers(burstSize)...)
	}
}

func (s *side) sendInOrder(requests ...*request) {
	if s.session.sendInOrder == nil {
		for _, r := range requests {
			s.send(r)
		}
		return
	}
	ctx, cancel := context.WithTimeout(s.play.t.Context(), requestTimeout)
	defer cancel()
	s.session.sendInOrder(ctx, requests...)
}
