package actor_test

import (
	"context"
	"fmt"
	"time"

	"trivet/internal/actor"
)

// SessionMsg is what a session understands: a sealed interface, so that a
// linter sees when a case is missing.
type SessionMsg interface{ isSessionMsg() }

// Touch renews the session and asks how often that has been done.
type Touch struct{ Reply actor.Reply[int] }

// Expire is what the session tells itself when it was not touched for a while.
type Expire struct{}

func (Touch) isSessionMsg()  {}
func (Expire) isSessionMsg() {}

// Session ends when nobody touches it.
type Session struct {
	touched int
	expiry  *actor.Timer
}

// Start arms the expiry.
func (s *Session) Start(c *actor.Ctx[SessionMsg]) error {
	s.expiry = c.After(time.Minute, Expire{})
	return nil
}

// Handle has one case for each message.
func (s *Session) Handle(c *actor.Ctx[SessionMsg], m SessionMsg) error {
	switch m := m.(type) {
	case Touch:
		s.touched++
		s.expiry.Stop()
		s.expiry = c.After(time.Minute, Expire{})
		m.Reply.Send(s.touched)
	case Expire:
		c.StopSelf()
	}
	return nil
}

// Stop says goodbye.
func (s *Session) Stop(c *actor.Ctx[SessionMsg], why actor.Reason) { fmt.Println(c.Name(), why) }

func Example() {
	ctx := context.Background()
	system := actor.NewSystem(actor.Options{})
	sessions, err := actor.SpawnGroup(system, "sessions", actor.GroupPolicy{})
	if err != nil {
		fmt.Println(err)
		return
	}
	session, err := actor.Spawn(sessions, actor.Spec[SessionMsg]{
		Name: "session:7f",
		Kind: "session",
		New:  func() actor.Behavior[SessionMsg] { return &Session{} },
	})
	if err != nil {
		fmt.Println(err)
		return
	}
	for range 2 {
		n, err := actor.Ask(ctx, session, func(r actor.Reply[int]) SessionMsg { return Touch{r} })
		fmt.Println(n, err)
	}
	fmt.Println(system.Shutdown(ctx))
	fmt.Println(session.Offer(Expire{}))
	// Output:
	// 1 <nil>
	// 2 <nil>
	// sessions.session:7f stopped
	// <nil>
	// actor is stopped
}
