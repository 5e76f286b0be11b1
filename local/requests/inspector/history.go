package inspector

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/format"
)

// syncTimeout keeps a suspended process from hiding the requests of the other processes.
const syncTimeout = 3 * time.Second

// A History holds the user's captured requests, as of [Open] or later. Methods that take the ID of
// a request return a NotFound error if there is none.
type History struct {
	// Processes lists the running processes, and Errors has the failures of the processes whose latest
	// requests may be missing.
	Processes []Process
	Errors    []error
	// OwnCluster names a cluster whose workloads are the user's own programs, and DialOwn connects to them.
	// The caller may set both. Such a workload gets the replays that no session or intercept takes.
	OwnCluster string
	DialOwn    func(context.Context, capture.Destination) (net.Conn, error)
	// Detach, if set, makes a replay from this process return once it has begun. Detach gets a function that the
	// caller must run. That keeps the replay visible to every History, until it ends or the context is done.
	Detach func(run func(context.Context))

	stateDir string
	archive  archive
}

// Open makes the running processes save their latest requests. stateDir is the CLI's state directory.
func Open(ctx context.Context, stateDir string) *History {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	h := &History{stateDir: stateDir, archive: archiveIn(stateDir)}
	replies, err := syncMethod.CallAll(ctx, stateDir, struct{}{})
	if err != nil {
		h.Errors = append(h.Errors, err)
	}
	for _, reply := range replies {
		if reply.Err != nil {
			h.Errors = append(h.Errors, reply.Err)
			continue
		}
		reply.Value.name = reply.Process
		h.Processes = append(h.Processes, reply.Value)
	}
	return h
}

func (h *History) read(id string, withBody bool) (*capture.Exchange, error) {
	e, err := h.archive.read(id, withBody)
	switch {
	case err != nil || e.Done:
	case len(h.Errors) > 0 || slices.ContainsFunc(h.Processes, func(p Process) bool { return p.hasCaptured(id) }):
		e.Total = time.Since(e.Start)
	default:
		e.Done = true // it has ended with its process
	}
	return e, err
}

// serves reports whether p has a session or an intercept of the workload of d, in any cluster.
func (p *Process) serves(d capture.Destination) bool {
	return slices.ContainsFunc(p.Origins, func(o capture.Origin) bool { return o.Namespace == d.Namespace && o.Workload == d.Workload })
}

// CountRoundTrips calls during, and returns the round trips that the programs in the user's sessions
// of a workload have made meanwhile, by HOST:PORT.
func (h *History) CountRoundTrips(ctx context.Context, d capture.Destination, during func()) map[string]int {
	before := Open(ctx, h.stateDir)
	during()
	counts := map[string]int{}
	for _, p := range Open(ctx, h.stateDir).Processes {
		// A session that has not answered both times has no difference to take.
		if i := slices.IndexFunc(before.Processes, func(b Process) bool { return b.name == p.name }); i >= 0 && p.serves(d) {
			for peer, n := range p.RoundTrips {
				counts[peer] += n - before.Processes[i].RoundTrips[peer]
			}
		}
	}
	return counts
}

func (p *Process) hasCaptured(id string) bool { return strings.HasPrefix(id, p.Run+"-") }

// A Listing is a selection from a [History].
type Listing struct {
	// Count is the number of all requests, and Bytes the size of their files.
	Count int
	Bytes int64
	// Matches is sorted from oldest to newest.
	Matches []Summary
}

// List returns the requests that match every word of a filter, such as "POST 5xx -/healthz".
func (h *History) List(ctx context.Context, filter string) (l Listing, _ error) {
	files, err := h.archive.prune()
	terms := strings.Fields(strings.ToLower(filter))
	for _, file := range files {
		if err := ctx.Err(); err != nil {
			return Listing{}, err
		}
		e, err := h.read(file.Name(), false)
		if errors.Is(err, format.ErrNewer) { // leaving it out would make another request the latest
			return Listing{}, err
		}
		if err != nil { // the file has repeats, or is temporary, removed or damaged
			continue
		}
		l.Count, l.Bytes = l.Count+1, l.Bytes+file.Size()
		if s := summarize(file.Name(), e); matchFilter(e, s, terms) {
			l.Matches = append(l.Matches, s)
		}
	}
	slices.SortFunc(l.Matches, func(a, b Summary) int {
		return cmp.Or(a.Start.Compare(b.Start), len(a.ID)-len(b.ID), strings.Compare(a.ID, b.ID))
	})
	return l, err
}

// Get returns a request and its response. reveal turns masking off.
func (h *History) Get(id string, reveal bool) (Detail, error) {
	e, err := h.read(id, true)
	if err != nil {
		return Detail{}, err
	}
	return describe(id, e, reveal), nil
}

// UnknownAddress stands for the address of a program that is not known. curl refuses it.
const UnknownAddress = "localhost:PORT"

// Curl returns a request as a shell command. It leads to address, or else to the user's intercept, or else to
// [UnknownAddress], because curl runs outside any session. reveal turns masking off. header is as for [History.Replay].
func (h *History) Curl(id string, reveal bool, address string, header ...capture.Field) (string, error) {
	e, err := h.read(id, true)
	if err != nil {
		return "", err
	}
	switch _, o := h.findReceiver(id, e); {
	case address != "":
		e.Origin, err = ParseAddress(address)
	case o == nil || o.Port == 0:
		e.Network, e.Address = "tcp", UnknownAddress
	default:
		e.Network, e.Address = o.Network, o.Address
	}
	if err != nil {
		return "", err
	}
	setHeader(e, header)
	return formatCurl(e, reveal)
}

// Replay sends a request, with its real credentials, to the local port of the running intercept of its
// workload and port. Without one, it goes to the pod's port on the own localhost of its session, or else to the
// workload itself if that is in OwnCluster. Otherwise Replay fails, because any program may have that port.
// Replay returns the ID of the new request, which may be in progress and needs another [Open].
// The fields of header replace those with the same names.
func (h *History) Replay(ctx context.Context, id string, header ...capture.Field) (string, error) {
	return h.replay(ctx, replayRequest{ID: id, Header: header})
}

func (h *History) replay(ctx context.Context, req replayRequest) (string, error) {
	e, err := req.load(h.archive)
	if err != nil {
		return "", err
	}
	p, name, err := h.chooseReceiver(req.ID, e)
	switch {
	case err != nil:
		return "", err
	case p == nil:
		dial := func(ctx context.Context) (net.Conn, error) { return h.DialOwn(ctx, e.Destination) }
		d, err := h.replayFromHere(ctx, req, capture.Origin{Network: podNetwork, Address: name, Dial: dial})
		return d.ID, err
	}
	return replayMethod.Call(ctx, h.stateDir, p.name, req)
}

// NameReceiver says where [History.Replay] sends d, or why it cannot.
func (h *History) NameReceiver(d Detail) (string, error) {
	_, name, err := h.chooseReceiver(d.ID, d.exchange)
	return name, err
}

// chooseReceiver returns the process that replays e and the name of the destination. The process is nil for
// a workload of OwnCluster.
func (h *History) chooseReceiver(id string, e *capture.Exchange) (_ *Process, name string, _ error) {
	switch p, o := h.findReceiver(id, e); {
	case p == nil && len(h.Errors) == 0 && h.DialOwn != nil && e.Cluster == h.OwnCluster:
		return nil, fmt.Sprint(e.Workload, ":", e.Port), nil
	case p == nil:
		return nil, "", h.explainNoReceiver(e.Destination)
	case p.Run == "":
		return nil, "", errs.Errorf(codes.FailedPrecondition,
			"the intercept of %s/%s keeps no requests, so it cannot show a replay", e.Namespace, e.Workload).
			WithHint("restart it without --no-capture")
	case o.Port != 0:
		return p, o.Address, nil
	case p.SharesLocalhost:
		return nil, "", refuseSharedLocalhost(e.Destination)
	default:
		return p, fmt.Sprintf("port %d in the session of %s", e.Port, e.Workload), nil
	}
}

// IsOwn reports whether r is for a workload of OwnCluster.
func (h *History) IsOwn(r *Request) bool {
	return h.DialOwn != nil && r.Workload != "" && r.Cluster == h.OwnCluster
}

// CheckReceiver returns an error unless the program to which [History.Replay] sends r is known.
func (h *History) CheckReceiver(r *Request) error {
	switch p := h.findProcess(r); {
	case p == nil && !h.IsOwn(r):
		return h.explainNoReceiver(r.Destination)
	case p != nil && p.SharesLocalhost:
		return refuseSharedLocalhost(r.Destination)
	}
	return nil
}

func refuseSharedLocalhost(d capture.Destination) error {
	return errs.Errorf(codes.FailedPrecondition,
		"the session of %s shares this machine's localhost, where any program may have port %d", d.Workload, d.Port).
		WithHint("add --to PORT to the replay, with the port of your program, or start the session with -p")
}

func (h *History) explainNoReceiver(d capture.Destination) error {
	if len(h.Errors) > 0 { // the process that does not answer may be the receiver
		return errors.Join(h.Errors...)
	}
	return errs.Errorf(codes.FailedPrecondition, "no session or intercept says where your build of %s runs", d.Workload).
		WithHint("add --to PORT to the replay, or start your build with: trivet run %s -n %s -- COMMAND",
			errs.ShellQuote(d.Workload), errs.ShellQuote(d.Namespace))
}

// HasReceiver reports whether [History.Replay] sends r to an intercept or a session.
func (h *History) HasReceiver(r *Request) bool { return h.findProcess(r) != nil }

func (h *History) findProcess(r *Request) *Process {
	d := r.Destination
	d.Cluster = r.Cluster // a file does not name it
	p, _ := h.findReceiver("", &capture.Exchange{Origin: capture.Origin{Destination: d}})
	return p
}

// findReceiver returns the process and port to which e would be replayed, or nil.
func (h *History) findReceiver(id string, e *capture.Exchange) (process *Process, origin *capture.Origin) {
	best := 0
	for _, p := range h.Processes {
		switch i, rank := chooseOrigin(e, p.Origins); {
		case rank == 0:
		case p.Run == "": // it does not capture, so it beats only a session, which may have other ports
			if best <= sessionRank {
				process, origin, best = &p, &p.Origins[i], sessionRank
			}
		case rank > sessionRank && p.hasCaptured(id): // the process that got the request beats all others
			return &p, &p.Origins[i]
		case rank > best:
			process, origin, best = &p, &p.Origins[i], rank
		}
	}
	return process, origin
}

// Remove removes a finished request.
func (h *History) Remove(id string) error { return h.archive.remove(id) }

// Clear removes all requests and cancels the replays.
func (h *History) Clear(ctx context.Context) error {
	replies, err := clearMethod.CallAll(ctx, h.stateDir, struct{}{})
	for _, reply := range replies {
		err = errors.Join(err, reply.Err)
	}
	files, pruneErr := h.archive.prune()
	for _, file := range files {
		err = errors.Join(err, h.archive.remove(file.Name()))
	}
	return errors.Join(err, pruneErr)
}
