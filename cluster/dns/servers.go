package dns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"
)

const (
	// answerTime is how long a name server may take. The system's resolver asks
	// twice, so that a dead one costs no answer within resolveTimeout.
	answerTime = 1500 * time.Millisecond
	// avoidTime is how long one that took longer is passed over.
	avoidTime = 10 * time.Second
)

// NameServers are lookups at servers of the caller's choice, host:port each: at
// the first one that answers. The system's table of hosts comes before them.
func NameServers(addresses []string) (Lookups, error) {
	if len(addresses) == 0 {
		return nil, errors.New("no name server")
	}
	servers := make([]nameServer, len(addresses))
	for i, a := range addresses {
		host, port, err := net.SplitHostPort(a)
		if err == nil && (host == "" || port == "" || port == "0") {
			err = errors.New("host or port is missing")
		}
		if err != nil {
			return nil, fmt.Errorf("name server %q: %w", a, err)
		}
		servers[i].address = a
	}
	return &net.Resolver{PreferGo: true, StrictErrors: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		to := &servers[0] // if all are silent
		for i := range servers {
			if time.Now().UnixNano() >= servers[i].avoid.Load() {
				to = &servers[i]
				break
			}
		}
		conn, err := new(net.Dialer).DialContext(ctx, network, to.address)
		if udp, ok := conn.(*net.UDPConn); ok {
			return question{udp, to}, nil
		}
		return conn, err
	}}, nil
}

type nameServer struct {
	address string
	// avoid is until when the server is passed over, in Unix nanoseconds.
	avoid atomic.Int64
}

// question is given up after answerTime, whatever the resolver grants.
type question struct {
	*net.UDPConn
	to *nameServer
}

// SetDeadline is how the resolver says until when it waits.
func (q question) SetDeadline(t time.Time) error {
	if soon := time.Now().Add(answerTime); t.IsZero() || soon.Before(t) {
		t = soon
	}
	return q.UDPConn.SetDeadline(t)
}

// Read reads the answer.
func (q question) Read(p []byte) (int, error) {
	n, err := q.UDPConn.Read(p)
	if err != nil { // silent, or nobody is there
		q.to.avoid.Store(time.Now().Add(avoidTime).UnixNano())
	}
	return n, err
}
