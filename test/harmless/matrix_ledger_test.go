//go:build e2e

package harmless

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
)

const httpTarget, grpcTarget = "/echo/a%20b?x=1&y", "/matrix.Echo/Call"

// The places where a request can run. A spare is the healthy second server of a load balancer.
const inPod, onLaptop, onSpare = "pod", "laptop", "spare"

// The beginnings of a request's outcome. Every server answers with the request's body.
const answered, gotStatus, failed = "answered ", "status ", "failed "

// A request is a POST or a gRPC call, with what became of it.
type request struct {
	id, target string
	// key is empty in a stranger's request.
	key string
	// chunks is the size of the body.
	chunks int
	phase  string
	// breakpoint, if not nil, stops the request on the laptop until it is closed. Such a request may be refused.
	breakpoint chan struct{}
	// isAbandoned is set if such a request was neither answered nor refused.
	isAbandoned bool
	// outcome is what the client got.
	outcome string

	mu   sync.Mutex
	runs []run // guarded by mu
}

// A run is what a server has logged of a request.
type run struct {
	place string
	peer  netip.AddrPort
	// content is the method, the target and the checksum of the body.
	content string
}

// body is text, and also a protocol buffer, in which "B@" begins an unknown field of 64 bytes.
func (r *request) body() string {
	return strings.Repeat(fmt.Sprintf("B@%x", sha256.Sum256([]byte(r.id))), r.chunks)
}

func (r *request) listRuns() []run {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.runs)
}

func (r *request) hasRun(place string) bool {
	return slices.ContainsFunc(r.listRuns(), func(run run) bool { return run.place == place })
}

func describeContent(method, target string, body []byte) string {
	return fmt.Sprintf("%s %s %x", method, target, sha256.Sum256(body))
}

// A ledger matches the servers' logs with the requests that were sent.
type ledger struct {
	mu       sync.Mutex
	requests map[string]*request // guarded by mu
	// unknown has the lines about requests that no client has sent.
	unknown []string // guarded by mu
}

// newRequest makes bodies of three sizes. The largest, of which there are few, exceeds HTTP/2's first window.
func (l *ledger) newRequest(protocol, key string) *request {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := len(l.requests)
	r := &request{id: fmt.Sprintf("r%07d", n), target: httpTarget, key: key, chunks: 1}
	if protocol == protoGRPC {
		r.target = grpcTarget
	}
	switch {
	case n%97 == 0:
		r.chunks = 1200
	case n%5 == 0:
		r.chunks = 40
	}
	l.requests[r.id] = r
	return r
}

func (l *ledger) size() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.requests)
}

// record takes a line of a server's log, which is "ID PEER METHOD TARGET SHA256". It returns nil for an unknown request.
func (l *ledger) record(place, line string) *request {
	id, rest, _ := strings.Cut(line, " ")
	address, content, _ := strings.Cut(rest, " ")
	peer, _ := netip.ParseAddrPort(address) // an invalid one counts as changed
	l.mu.Lock()
	defer l.mu.Unlock()
	r := l.requests[id]
	if r == nil {
		l.unknown = append(l.unknown, line)
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.runs = append(r.runs, run{place, peer, content})
	return r
}

func (l *ledger) takeUnknown() (lines []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	lines, l.unknown = l.unknown, nil
	return lines
}

// readLines returns a writer that passes each line to handle, until the test ends.
func readLines(t *testing.T, handle func(line string)) io.Writer {
	r, w := io.Pipe()
	t.Cleanup(func() { w.Close() })
	go func() {
		lines := bufio.NewScanner(r)
		lines.Buffer(nil, 1<<20)
		for lines.Scan() {
			handle(lines.Text())
		}
	}()
	return w
}
