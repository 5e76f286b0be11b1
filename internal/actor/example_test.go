package actor_test

import (
	"context"
	"fmt"
	"time"

	"trivet/internal/actor"
)

// SessionMsg is a message for a Session. The interface is sealed so that a linter
// can detect missing cases.
type SessionMsg interface{ isSessionMsg() }

// Touch renews the session. The reply is the number of renewals so far.
type Touch struct{ Reply actor.Reply[int] }

// Expire is sent by the session's idle timer.
type Expire struct{}

func (Touch) isSessionMsg()  {}
func (Expire) isSessionMsg() {}

// Session is an actor that stops after a minute without a Touch.
type Session struct {
	touched int
	expiry  *actor.Timer
}

// Start starts the idle timer.
func (s *Session) Start(c *actor.Ctx[SessionMsg]) error {
	s.expiry = c.After(time.Minute, Expire{})
	return nil
}

// Handle processes one message.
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

// Stop prints why the session stopped.
func (s *Session) Stop(c *actor.Ctx[SessionMsg], reason actor.Reason) { fmt.Println(c.Name(), reason) }

func Example() {
	ctx := context.Background()
	system := actor.NewSystem(actor.Options{})
	sessions, err := actor.SpawnGroup(system, "sessions")
	if err != nil {
		fmt.Println(err)
		return
	}
	session, err := actor.Spawn(sessions, actor.Spec[SessionMsg]{
		Name:    "session:7f",
		Kind:    "session",
		Restart: actor.RestartPolicy{OnExceed: actor.Quarantine},
		New:     func() actor.Behavior[SessionMsg] { return &Session{} },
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
