package actor

import (
	"context"
	"fmt"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/runtime/bughook"
)

// requestStop asks the library to stop c, at most once: a second Stop could be a
// dead letter.
func (c *core) requestStop() {
	c.mb.mu.Lock()
	redundant := c.stopRequested || c.mb.stopping
	c.stopRequested = true
	pid := c.pid()
	c.mb.mu.Unlock()
	if !redundant && pid != nil {
		c.system.library.Root.Stop(pid)
	}
}

// isStopping reports whether a Stop has been posted.
func (c *core) isStopping() bool {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	return c.mb.stopping
}

// pid returns c's library address, or nil before RegisterHandlers. The caller must
// hold mb.mu.
func (c *core) pid() *actor.PID {
	if ctx, ok := c.mb.invoker.(actor.Context); ok {
		return ctx.Self()
	}
	return nil
}

// doneChan returns the channel that is closed when c has ended.
func (c *core) doneChan() <-chan struct{} {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	if c.done == nil {
		c.done = make(chan struct{})
		if c.ended {
			close(c.done)
		}
	}
	return c.done
}

// wait waits until c has ended.
func (c *core) wait(ctx context.Context) error {
	bughook.MayBlock()
	done := c.doneChan()
	if isClosed(done) {
		return nil // even if ctx is done too
	}
	defer AllowStall(ctx)() // the watchdog blames c if it does not stop
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("stop %s: %w", c.path(), ctx.Err())
	}
}

// err implements Ref.Err and Group.Err.
func (c *core) err() error {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	switch {
	case !c.ended:
		return nil
	case c.cause != nil:
		return fmt.Errorf("%w: %w", ErrFailed, c.cause)
	}
	return ErrStopped
}
