//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/test/chaos/disk"
	"trivet/test/chaos/hostile"
	"trivet/test/kit/netsim"
)

const (
	// The users mallory-N have a grant for hostileNamespace. The users stranger-N have none.
	hostileNamespace, baitWorkload = "hostile", "bait"
	// baitHeadTimeout is the time after which the hostile tenant's application closes a
	// connection without a complete request head.
	baitHeadTimeout = 10 * time.Second

	// nodeDescriptors keeps a node's connection limit, three quarters of it, within reach of
	// a process that holds both ends of each connection. floodConnections exceeds that limit.
	nodeDescriptors, floodConnections = 8192, 6500

	// maxServerMemory is half the limit in the chart.
	maxServerMemory = 1 << 30

	directPortOfNode = 7410
)

// serveInnocents checks that traffic goes on, and that a new user can log in and intercept.
func (r *run) serveInnocents(ctx context.Context) error {
	return sequence(ctx, r.awaitTraffic, r.useLogin, r.useIntercept, r.writeKey, r.awaitTraffic)
}

// addAttacker returns a caller who has logged in as prefix-N and can reach hosts.
func (r *run) addAttacker(prefix string, hosts ...*netsim.Host) (*hostile.Caller, error) {
	dir, err := r.cluster.Issue(provision.ClientsDir, r.newName(prefix))
	if err != nil {
		return nil, err
	}
	c := r.newAttacker()
	c.Certs, err = pki.OpenSource(dir)
	return c, errors.Join(err, r.expose(hosts...))
}

// attacks returns an action that attacks address, and then runs checks while the attack's
// connections are open.
func (r *run) attacks(c *hostile.Caller, a hostile.Attack, address string, checks ...action) action {
	return func(ctx context.Context) error {
		r.logf("  attack %s with %s, %d times", address, a.Name, a.Count)
		attackCtx, cancel := context.WithCancel(ctx)
		defer c.Wait()
		defer cancel()
		// An earlier attack may have used up the caller's own budget.
		attack := r.eventually(CheckFault, func(context.Context) error { return c.Run(attackCtx, a, address) })
		return sequence(ctx, attack, steps(checks...))
	}
}

// floodLog makes a user without a grant, and then one with a grant, ask for many large writes.
func (r *run) floodLog(ctx context.Context) error {
	// Servers read slowly from a caller without a grant, so more calls would take minutes.
	const calls = 120
	s := pick(r, r.servers...)
	stranger, strangerErr := r.addAttacker("stranger", s.host)
	mallory, malloryErr := r.addAttacker("mallory", s.host)
	before, err := s.Metric(ctx, "trivet_raft_commit_index")
	if err := errors.Join(strangerErr, malloryErr, err); err != nil {
		return err
	}
	wroteNothing := func(ctx context.Context) error {
		after, err := s.Metric(ctx, "trivet_raft_commit_index")
		r.logf("  the log grew by %.0f entries", after-before)
		// The innocent installation writes a few entries too.
		if err == nil && after-before > calls/3 {
			return &Violation{CheckResources, fmt.Sprintf("%d calls without a grant added %.0f entries to the log", calls, after-before)}
		}
		return err
	}
	return sequence(ctx, r.attacks(stranger, hostile.OversizedNames.Times(calls), s.Config.Advertise, wroteNothing),
		r.attacks(mallory, hostile.OversizedNames.Times(5*calls), s.Config.Advertise, apply(r.checkVolume, r.servers...), r.serveInnocents))
}

func (r *run) checkVolume(s *server) error {
	used, size, err := disk.Usage(r.diskOf(s))
	return errors.Join(err, checkHalfFull(s.Name, used, size))
}

func checkHalfFull(name string, used, size uint64) error {
	if used > size/2 {
		return &Violation{CheckResources, fmt.Sprintf("%s uses %d of the %d MiB of its volume", name, used>>20, size>>20)}
	}
	return nil
}

// floodBuffers leaves 1.3 GB of unfinished messages at a server.
func (r *run) floodBuffers(ctx context.Context) error {
	s := pick(r, r.servers...)
	c, err := r.addAttacker(pick(r, "stranger", "mallory"), s.host)
	if err != nil {
		return err
	}
	fits := func(context.Context) error { return r.checkMemory(s.Name, s.PID(), maxServerMemory) }
	return r.attacks(c, hostile.UnfinishedMessages.Times(320), s.Config.Advertise, fits, r.serveInnocents, fits)(ctx)
}

// readMemory returns the resident bytes of a process that belong to no file.
func readMemory(pid int) (uint64, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	status, err := p.NewStatus()
	return status.RssAnon, err
}

func (r *run) checkMemory(name string, pid int, limit uint64) error {
	used, err := readMemory(pid)
	r.logf("  %s uses %d MiB", name, used>>20)
	if err == nil && used > limit {
		return &Violation{CheckResources, fmt.Sprintf("%s uses %d MiB of memory, want at most %d", name, used>>20, limit>>20)}
	}
	return err
}

// withBait runs f while a hostile user has an intercept for each list of flags on the user's
// own workload. A refusal is a defense too, except of the first one.
func (r *run) withBait(ctx context.Context, f action, flags ...[]string) (err error) {
	name := r.newName("mallory")
	for i, filter := range flags {
		u, addErr := r.addIdentity(provision.ClientsDir, name, r.operator.host)
		if addErr != nil {
			return addErr
		}
		defer func() { err = errors.Join(err, u.process.Stop()) }()
		if err := r.startBait(ctx, u, filter...); err != nil {
			return err
		}
		if i == 0 && !u.process.Running() {
			return fmt.Errorf("the hostile user cannot intercept: %s", u.process.LogTail())
		}
	}
	return f(ctx)
}

// startBait returns once the intercept is active or refused. It is not part of the model.
func (r *run) startBait(ctx context.Context, u *user, flags ...string) error {
	args := []string{"intercept", "create", r.newName("bait"), "--no-project", "-n", hostileNamespace, "-w", baitWorkload, "-p", fmt.Sprint("1:", filterPort)}
	err := r.startCommand(u, append(args, flags...)...)
	r.forgetUser(u)
	if err != nil {
		return err
	}
	return r.await(ctx, CheckCommands, func(context.Context) error {
		if u.process.Running() && u.events.latest("active").IsZero() {
			return fmt.Errorf("the intercept of %s is not active: %s", u.name, u.process.LogTail())
		}
		return nil
	})
}

var (
	plainFilter = []string{"--http-header", filterHeader + "=mallory"}
	// costlyFilter takes about 70 ms for a cookie of 2,000 bytes.
	costlyFilter = []string{"--wiretap", "--http-header", `cookie=(?:\w?){1000}Z0`}
)

// floodPod sends more unfinished requests to a filtered port than the node can hold. The
// application's timeout must still end them.
func (r *run) floodPod(ctx context.Context) error {
	n, c := r.nodes[0], r.newAttacker()
	if err := r.expose(n.bait); err != nil {
		return err
	}
	closed := func(context.Context) error {
		if open := c.Open(); open > 0 {
			return fmt.Errorf("%d connections without a request are open, although the application closes them after %s", open, baitHeadTimeout)
		}
		return nil
	}
	heads := hostile.UnfinishedHeads.Times(floodConnections)
	return r.withBait(ctx, r.attacks(c, heads, addressOf(n.bait, filterPort), r.serveInnocents, r.eventually(CheckResources, closed)), plainFilter)
}

// floodFields leaves connections idle after heads that take 300 KiB each to parse.
func (r *run) floodFields(ctx context.Context) error {
	const maxGrowth = 150 << 20
	n, c := r.nodes[0], r.newAttacker()
	pid := n.children["traffic"]
	before, err := readMemory(pid)
	if err := errors.Join(err, r.expose(n.bait)); err != nil {
		return err
	}
	fits := func(context.Context) error { return r.checkMemory("the traffic process", pid, before+maxGrowth) }
	return r.withBait(ctx, r.attacks(c, hostile.ManyFields, addressOf(n.bait, filterPort), r.serveInnocents, fits), plainFilter)
}

// addCostlyFilters checks what a user's filters cost the requests that they do not match.
// Unlike latency, CPU time depends little on the machine's load.
func (r *run) addCostlyFilters(ctx context.Context) error {
	const requests, maxCPU = 100, 25 * time.Millisecond
	n := r.nodes[0]
	measure := func(ctx context.Context) error {
		before, err := readCPU(n.children["traffic"])
		for i := 0; i < requests && err == nil; i++ {
			err = r.sendCookie(ctx, n)
		}
		after, afterErr := readCPU(n.children["traffic"])
		cost := (after - before) / requests
		r.logf("  an unmatched request costs %s of CPU time", cost)
		if cost > maxCPU {
			return &Violation{CheckResources, fmt.Sprintf("an unmatched request costs the node %s of CPU time, want at most %s", cost, maxCPU)}
		}
		return errors.Join(err, afterErr)
	}
	return r.withBait(ctx, steps(measure, r.serveInnocents), plainFilter, costlyFilter, costlyFilter, costlyFilter)
}

func (r *run) sendCookie(ctx context.Context, n *node) error {
	c, err := r.newBaitRoute(n).connect(ctx)
	if err == nil {
		defer c.close()
		var body io.Reader
		_, body, err = c.roundTrip(http.MethodGet, http.Header{"Cookie": {strings.Repeat("a", 2000)}}, nil)
		if err == nil {
			_, err = io.Copy(io.Discard, body)
		}
	}
	if err != nil {
		return &Violation{CheckTraffic, fmt.Sprintf("unmatched request with a cookie: %v", err)}
	}
	return nil
}

func (r *run) newBaitRoute(n *node) *route {
	return &route{name: "unmatched requests to " + n.bait.Name, dial: r.dialHost(n.bait, filterPort), backend: n.bait.Name, node: n}
}

func readCPU(pid int) (time.Duration, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	stat, err := p.Stat()
	return time.Duration(stat.CPUTime() * float64(time.Second)), err
}

// breakCarriers makes a user with a grant run every attack on carriers, directly or through a relay.
func (r *run) breakCarriers(ctx context.Context) error {
	n, s := r.nodes[0], pick(r, r.servers...)
	c, err := r.addAttacker("mallory", n.host, s.host)
	if err != nil {
		return err
	}
	c.Node, c.Server = n.Name, s.Config.Advertise
	// Each attack goes on during the following ones.
	all := r.serveInnocents
	for _, a := range hostile.OnCarrier {
		all = r.attacks(c, a, pick(r, c.Server, addressOf(n.host, directPortOfNode)), all)
	}
	return all(ctx)
}
