//go:build linux

package sim

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// writeTimeout is how long a caller waits for a response.
const writeTimeout = 9 * time.Second

// pickServer returns s if it is up, and otherwise a random server.
func (w *world) pickServer(s *server) *server {
	if s != nil && s.alive {
		return s
	}
	return w.servers[w.behavior.intN(servers)]
}

// write submits cmd, preferably through s, and calls r exactly once.
func (w *world) write(s *server, cmd *commandv1.Command, r reply) {
	s = w.pickServer(s)
	cmd.Version = fsm.CommandVersion
	finished := false
	end := func(res *commandv1.Result, err error) {
		if finished {
			return
		}
		finished = true
		if err == nil && w.operator == nil {
			w.history.checkAck(cmd, res)
		}
		r(res, err)
	}
	if s.alive {
		s.recvFromPeer(5*time.Millisecond, func() {
			s.gateway.call(cmd, func(res *commandv1.Result, err error) {
				if w.quiet || !w.net.oneIn(50) {
					w.after(w.delay(5*time.Millisecond), func() { end(res, err) })
				}
			})
		})
	}
	w.after(writeTimeout, func() { end(nil, errUnknown) })
}

// configWriter writes configuration with its own request IDs.
type configWriter struct {
	w    *world
	name string
	next uint64
}

// step starts a write, with a limited number of retries while its outcome is
// unknown.
func (c *configWriter) step() {
	w := c.w
	if w.quiet && w.now > w.Chaos+convergeTime/2 {
		return
	}
	number := c.next
	c.next++
	key := fmt.Sprintf("k%d", w.behavior.intN(3))
	op := &commandv1.PutConfig{Key: key, Value: fmt.Appendf(nil, "%s#%d", c.name, number)}
	if s := w.servers[w.behavior.intN(servers)]; s.alive && !w.behavior.oneIn(3) {
		row, _ := s.machine.Root().Config(key)
		op.IfModifyRevision = proto.Uint64(row.GetModifyRevision())
	}
	c.try(op, number, 1+w.behavior.intN(5))
}

func (c *configWriter) try(op *commandv1.PutConfig, number uint64, tries int) {
	w := c.w
	cmd := &commandv1.Command{
		Identity:  "spiffe://sim/operator/" + c.name,
		RequestId: &commandv1.RequestId{Writer: c.name, Number: number, Lowest: number, PayloadDigest: op.GetValue()},
		Op:        &commandv1.Command_PutConfig{PutConfig: op},
	}
	w.write(nil, cmd, func(_ *commandv1.Result, err error) {
		again := c.step
		switch {
		case err != nil && tries > 1:
			again = func() { c.try(op, number, tries-1) }
		case err != nil:
			w.counts.NotAcked++
		case !w.quiet && w.behavior.oneIn(10):
			// Retry as if the response had been lost.
			again = func() { c.try(op, number, 1) }
		}
		w.after(w.behavior.between(10*time.Millisecond, 700*time.Millisecond), again)
	})
}
