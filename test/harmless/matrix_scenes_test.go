//go:build e2e

package harmless

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	// mixedBursts is the number of bursts in which the owner sends beside strangers.
	mixedBursts = 2
	// heldRequests wait at the breakpoint. With crowdSize strangers they exceed maxStreams, so that the client must queue some.
	heldRequests, crowdSize = 60, 50
	// maxCrowds bounds the sides that do so at the same time, so that no request times out for lack of CPU.
	maxCrowds = 24
	// breakpointTime is how long the developer looks at them, at least.
	breakpointTime = 2 * time.Second
)

// The phases that only some scenes have.
const atBreakpoint, whileFrozen, whileDown, recovered = "at the breakpoint", "frozen", "down", "recovered"

// A scene is what happens while the command is active. It begins with connections that are older than the command.
type scene struct {
	act   func(*play)
	suits func(command string, client clientKind) bool
	// failsOver gives the proxies a spare server.
	failsOver bool
}

var scenes = map[string]scene{
	"owner-first":    {act: func(p *play) { p.each(active, (*side).beginWithOwner) }, suits: suitsAll},
	"stranger-first": {act: func(p *play) { p.each(active, (*side).beginWithStranger) }, suits: suitsAll},
	"old": {
		act:   func(p *play) { p.each(active, (*side).stayConnected) },
		suits: func(_ string, c clientKind) bool { return c.keepsConnections() },
	},
	"breakpoint": {
		act:   (*play).stopAtBreakpoint,
		suits: func(command string, c clientKind) bool { return command == "intercept" && c.multiplexes() },
	},
	"frozen": {act: (*play).freezeServers, suits: func(_ string, c clientKind) bool { return c.isProxy() }, failsOver: true},
	"down":   {act: (*play).restartServers, suits: suitsAll, failsOver: true},
}

func suitsAll(string, clientKind) bool { return true }

func (s *side) beginWithOwner() {
	s.reopen()
	owner, stranger := s.newWanted(), s.newStranger()
	s.sendInOrder(owner, stranger)
	s.keep(stranger)
	s.sendMixed(s.newWanted)
}

func (s *side) beginWithStranger() {
	s.reopen()
	stranger, owner := s.newStranger(), s.newWanted()
	s.sendInOrder(stranger, owner)
	s.keep(stranger)
	s.sendMixed(s.newWanted)
}

func (s *side) sendMixed(newOwner func() *request) {
	for range mixedBursts {
		s.send(append(s.newStrangers(burstSize-1), newOwner())...)
	}
}

// stayConnected sends the owner's requests on the old connections. An intercept takes over those of HTTP/1. It
// leaves the others alone, and a catch may be unable to read any, so these show on a new one that they work.
func (s *side) stayConnected() {
	if s.play.setting.command == "intercept" && s.pair.client.protocol() == protoHTTP1 {
		s.send(s.newWanted())
		s.sendMixed(s.newWanted)
		return
	}
	s.send(s.newOwner())
	s.sendMixed(s.newOwner)
	s.sendWantedAside()
}

// sendWantedAside sends a request of the owner's in a session of its own, straight to the pod.
func (s *side) sendWantedAside() {
	aside := s.open(false)
	defer aside.close()
	aside.send(harness.Deadline(s.play.t, requestTimeout), s.newWanted())
}

// stopAtBreakpoint holds many of the owner's requests on the laptop, while strangers fill the rest of their connection.
func (p *play) stopAtBreakpoint() {
	p.each(active, (*side).beginWithStranger)
	turns := make(chan struct{}, maxCrowds)
	p.each(atBreakpoint, func(s *side) {
		turns <- struct{}{}
		defer func() { <-turns }()
		release := s.holdRequests()
		defer release()
		start := time.Now()
		s.send(s.newStrangers(crowdSize)...)
		if !s.isControl && !s.isStuck {
			time.Sleep(breakpointTime - time.Since(start)) // the fault itself
			s.send(s.newStrangers(crowdSize)...)
		}
	})
}

// holdRequests returns once the owner's requests wait on the laptop or have ended. release waits for their end.
func (s *side) holdRequests() (release func()) {
	ctx, cancel := context.WithCancel(s.play.t.Context())
	breakpoint := make(chan struct{})
	var owners []*request
	var wg sync.WaitGroup
	var ended atomic.Int64
	for range heldRequests {
		r := s.newOwner()
		r.breakpoint = breakpoint
		owners = append(owners, r)
		wg.Go(func() {
			s.session.send(ctx, r)
			r.isAbandoned = ctx.Err() != nil
			ended.Add(1)
		})
	}
	// The cell reports it if none has arrived.
	_ = wait.Poll(harness.Deadline(s.play.t, requestTimeout), func() error {
		if countRuns(owners, onLaptop)+int(ended.Load()) < heldRequests {
			return errors.New("requests are on their way")
		}
		return nil
	})
	return func() {
		defer cancel()
		defer time.AfterFunc(requestTimeout, cancel).Stop()
		close(breakpoint)
		wg.Wait()
		s.isStuck = s.isStuck || ctx.Err() != nil
	}
}

func countRuns(requests []*request, place string) (n int) {
	for _, r := range requests {
		if r.hasRun(place) {
			n++
		}
	}
	return n
}

// freezeServers stops the servers, and fills their backlogs. The proxies then cannot connect, and use their spare.
func (p *play) freezeServers() {
	p.each(active, (*side).sendWantedAside)
	for _, server := range p.servers {
		defer func() { _ = server.Signal(syscall.SIGCONT) }() // if it fails, the server does not answer
		if err := server.Signal(syscall.SIGSTOP); err != nil {
			p.t.Fatal(err)
		}
		if err := unix.Waitid(unix.P_PID, server.PID(), new(unix.Siginfo), unix.WSTOPPED|unix.WNOWAIT, nil); err != nil {
			p.t.Fatal(err)
		}
	}
	ports := map[int]bool{}
	for _, s := range p.sides {
		ports[s.port] = true
	}
	for port := range ports {
		for range p.measureBacklogRoom(p.t)[port] {
			conn, err := dialPod(harness.Deadline(p.t, waitTimeout), p.cluster, uint16(port))
			if err != nil {
				p.t.Fatal(err)
			}
			defer conn.Close()
		}
	}
	for port := range ports {
		wait.Until(p.t, fmt.Sprint("the backlog of port ", port, " is full"), func() bool { return p.measureBacklogRoom(p.t)[port] <= 0 })
	}
	p.each(whileFrozen, (*side).sendBurstAnew)
}

// restartServers kills the servers and starts them again. Meanwhile the proxies use their spare, and other clients fail.
func (p *play) restartServers() {
	p.each(active, (*side).sendWantedAside)
	for _, server := range p.servers {
		if err := server.Kill(); err != nil {
			p.t.Fatal(err)
		}
	}
	p.each(whileDown, (*side).sendBurstAnew)
	for _, server := range p.servers {
		if err := server.Start(); err != nil {
			p.t.Fatal(err)
		}
	}
	p.awaitServers(p.t)
	p.each(recovered, (*side).sendBurstAnew)
}

func (s *side) sendBurstAnew() {
	s.reopen()
	s.sendBurst()
}
