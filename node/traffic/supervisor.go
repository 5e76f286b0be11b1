package traffic

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"trivet/node/ipc"
	"trivet/node/traffic/native"
	"trivet/node/traffic/steal"
	"trivet/tunnel/carrier"
)

// passTime bounds the handing over of a client to another process.
const passTime = 3 * time.Second

// succession is what a traffic process and the holder have to say to each other about
// whose turn it is.
type succession struct {
	client *ipc.Client
	// beatMap is what the steal programs read, nil if there are none. Only the process
	// that serves writes it.
	beatMap *steal.Beat
	serving atomic.Bool
	// begin and retire are closed when it is this process's turn, and another one's;
	// begin is nil without a process before this one.
	begin, retire chan struct{}
}

func newSuccession(client *ipc.Client, w ipc.Welcome) *succession {
	s := &succession{client: client, retire: make(chan struct{})}
	s.serving.Store(!w.Successor)
	if w.Successor {
		s.begin = make(chan struct{})
	}
	return s
}

// follow has the holder's words reach who they are for.
func (s *succession) follow(n *native.Native, logger *slog.Logger) {
	begin := sync.OnceFunc(func() {
		if s.begin != nil {
			close(s.begin)
		}
	})
	s.client.On = ipc.Events{
		Activate: func(sessions []string) {
			n.Expect(sessions)
			s.serving.Store(true)
			begin()
		},
		Retire: sync.OnceFunc(func() { close(s.retire) }),
		Conn: func(f *os.File, first []byte) {
			defer f.Close()
			conn, err := net.FileConn(f)
			if err != nil {
				logger.Warn("a client that another process was reached by is lost", "err", err)
				return
			}
			n.Take(&carrier.Begun{Conn: conn, First: first})
		},
	}
}

// beat shows the heartbeat.
func (s *succession) beat() error {
	if s.beatMap != nil && s.serving.Load() {
		return s.beatMap.Write()
	}
	return s.client.Heartbeat()
}

// pass gives a client to another process of the node.
func (s *succession) pass(process string, client *carrier.Begun) error {
	file, ok := client.Conn.(interface{ File() (*os.File, error) })
	if !ok {
		return fmt.Errorf("a connection of type %T cannot be handed over", client.Conn)
	}
	f, err := file.File()
	if err != nil {
		return fmt.Errorf("hand a client over: %w", err)
	}
	defer f.Close()
	ctx, cancel := context.WithTimeout(context.Background(), passTime)
	defer cancel()
	return s.client.PassConn(ctx, process, f, client.First)
}

// describe is the same for the process's work.
func (s *succession) describe(keep time.Duration, logger *slog.Logger) Succession {
	tell := func(err error) {
		if err != nil {
			logger.Error("holder was not told whose turn it is", "err", err) // it is gone
		}
	}
	return Succession{
		Begin: s.begin, Ready: func() { tell(s.client.Ready()) }, Retire: s.retire, Keep: keep,
		Retired: func(sessions []string) {
			tell(s.client.Retired(sessions))
			s.serving.Store(false)
		},
	}
}

// direct is where clients that can reach this machine come. Without it they go through
// the servers, so that a failure is no reason to end.
func (s *succession) direct(ctx context.Context, cfg *ProcessConfig, logger *slog.Logger) *native.Direct {
	ctx, cancel := context.WithTimeout(ctx, passTime)
	defer cancel()
	d, err := s.openDirect(ctx, cfg)
	if err != nil {
		logger.Warn("clients reach this node through servers only; set another address in listen, or none", "err", err)
	}
	return d
}

func (s *succession) openDirect(ctx context.Context, cfg *ProcessConfig) (*native.Direct, error) {
	f, err := s.client.Listen(ctx)
	if f == nil || err != nil {
		return nil, err
	}
	ln, err := net.FileListener(f)
	if err := errors.Join(err, f.Close()); err != nil {
		return nil, fmt.Errorf("take the listener for clients: %w", err)
	}
	return native.NewDirect(ln, cfg.Advertise, cfg.Servers[0])
}
