//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/retry"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/chaos/hostile"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/netsim"
)

const (
	numStrangers = 50
	// The attackers together open at most this many connections, and send at most this many
	// requests and bytes, each second. A siege measures trivet and not the machine, so they
	// must leave some of its CPU time. floodRate applies to the connections to a pod instead.
	connectionRate, requestRate, byteRate = 200, 1000, 200 << 20
	floodRate                             = 1000
	// waveTime is how long an attacker keeps to one attack.
	waveTime = 15 * time.Second

	idleSamples = 21
	// samplePause separates the innocent user's commands.
	samplePause = 500 * time.Millisecond
	// maxSlowdown bounds the ratio of a median during the attack to the idle one.
	maxSlowdown = 3
)

// Siege lets 50 ServiceAccounts without a grant, and one user with one, attack every listener
// of an installation with the chart's defaults for the run's duration.
var Siege = &Suite{
	faults:   []faultKind{{name: "siege", run: (*run).besiege}},
	required: []string{countRequests, countExchanges},
	supported: func() error {
		_, err := kubetest.FindTools(context.Background())
		return errors.Join(err, sklookup.Probe())
	},
	network: netsim.Options{Subnet: netip.MustParsePrefix("10.78.0.0/16"), MTU: 32 << 10},
	// The probes time the start of an intercept.
	poll: retry.Backoff{Min: 10 * time.Millisecond, Max: 10 * time.Millisecond},
	startServers: func(r *run, ctx context.Context) error {
		return sequence(ctx, r.startControlPlane, r.applyChart, r.startChartServers)
	},
	start: func(r *run, ctx context.Context) error {
		return sequence(ctx, r.startChartNode, r.installTenants, r.logInAttackers, r.measureIdle)
	},
	recover: func(r *run, ctx context.Context) error {
		return sequence(ctx, r.awaitServers, r.awaitTraffic, r.measureCommands(new(timings)))
	},
	finish: (*run).finishSiege,
}

// A siege is what [Siege] adds to a run.
type siege struct {
	kubernetes controlPlane
	containers []*container
	rootCA     string

	// carol is the innocent user whose commands are timed.
	carol          *user
	idle, attacked timings
	strangers      []*hostile.Caller
	// mallory has the grant, and flooder is mallory at another address.
	mallory, flooder *hostile.Caller
	// repelled holds the latest reason why an attack did not reach its listener; guarded by run.mu.
	repelled map[string]error
}

type timings struct{ logins, intercepts []time.Duration }

// A Latency compares the times of one operation without and during a siege.
type Latency struct {
	Name    string        `json:"name"`
	Idle    time.Duration `json:"idleMedianNs"`
	Samples int           `json:"samples"`
	Median  time.Duration `json:"medianNs"`
	P90     time.Duration `json:"p90Ns"`
	Max     time.Duration `json:"maxNs"`
}

// Slowdown returns the ratio of the medians.
func (l Latency) Slowdown() float64 { return float64(l.Median) / float64(l.Idle) }

func seconds(n int32) time.Duration { return time.Duration(n) * time.Second }

// installTenants puts a filter on the pod of each tenant, and starts the traffic.
func (r *run) installTenants(ctx context.Context) error {
	n := r.nodes[0]
	bob, bobErr := r.addKubernetesUser("bob")
	mallory, malloryErr := r.addKubernetesUser("mallory")
	carol, carolErr := r.addKubernetesUser("carol")
	if err := errors.Join(bobErr, malloryErr, carolErr); err != nil {
		return err
	}
	r.carol = carol
	if err := errors.Join(r.startIntercept(ctx, bob, localPort, filterPort, "--http-header="+filterHeader+"=bob"), r.startBait(ctx, mallory, plainFilter...)); err != nil {
		return err
	}
	if !mallory.process.Running() {
		return fmt.Errorf("the hostile user cannot intercept: %s", mallory.process.LogTail())
	}
	// Unlike the first, this intercept may be refused.
	if err := r.startBait(ctx, &user{name: mallory.name, host: mallory.host, flags: mallory.flags}, costlyFilter...); err != nil {
		return err
	}
	r.startTraffic(r.newInterceptRoute(bob, n))
	r.startTraffic(&route{name: "unmatched requests to " + n.web.Name, dial: r.dialHost(n.web, filterPort), backend: n.web.Name, node: n})
	r.startTraffic(r.newBaitRoute(n))
	if err := r.awaitTraffic(ctx); err != nil {
		return err
	}
	r.forbidDamage()
	n.children = n.readChildren()
	return nil
}

func (r *run) logInAttackers(ctx context.Context) error {
	k, n := &r.kubernetes, r.nodes[0]
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	pace := hostile.NewPace(connectionRate, requestRate, byteRate)
	logIn := func(tenant, token string) (_ *hostile.Caller, err error) {
		c := r.newAttacker()
		c.Pace, c.Tenant, c.Node, c.Server = pace, tenant, n.Name, r.servers[0].Config.Advertise
		c.Kubernetes, err = k.newClient(token, c.Dial)
		if err != nil {
			return nil, err
		}
		return c, c.Login(ctx, []byte(r.rootCA))
	}
	if err := r.expose(r.hosts...); err != nil {
		return err
	}
	for i := range numStrangers {
		// Half of the accounts share a namespace, and each of the others is a tenant of its own.
		name, home := r.newName("stranger"), hostileNamespace
		var createErr error
		if i%2 == 1 {
			home, createErr = name, k.createNamespace(ctx, name)
		}
		createErr = errors.Join(createErr, k.createAccount(ctx, home, name))
		token, err := k.createToken(ctx, home, name, authenticationv1.TokenRequestSpec{})
		if err := errors.Join(createErr, err); err != nil {
			return err
		}
		c, err := logIn("system:serviceaccounts:"+home, token)
		if err != nil {
			return fmt.Errorf("log in as %s: %w", name, err)
		}
		r.strangers = append(r.strangers, c)
	}
	var errs [2]error
	r.mallory, errs[0] = logIn("mallory", k.tokens["mallory"])
	r.flooder, errs[1] = logIn("mallory", k.tokens["mallory"])
	if err := errors.Join(errs[:]...); err != nil {
		return err
	}
	r.flooder.Pace = hostile.NewPace(floodRate, requestRate, byteRate)
	return nil
}

// measureCommands returns an action that times a command without a cached login, and then
// an intercept up to its first request.
func (r *run) measureCommands(t *timings) action {
	return func(ctx context.Context) error {
		u := r.carol
		if err := errors.Join(os.RemoveAll(r.cluster.Path("home", u.name, ".cache")), retry.Sleep(ctx, samplePause)); err != nil {
			return err
		}
		start := time.Now()
		if out := r.runAs(ctx, u, "workload", "list"); out.code != 0 {
			return &Violation{CheckCommands, out.String()}
		}
		t.logins = append(t.logins, time.Since(start))
		start = time.Now()
		if err := r.startIntercept(ctx, u, r.newLocalPort(), filterPort, "--http-header="+filterHeader+"="+u.name); err != nil {
			return err
		}
		t.intercepts = append(t.intercepts, time.Since(start))
		return r.stopUser(u)
	}
}

func (r *run) measureIdle(ctx context.Context) error {
	// The first commands warm the caches, and outlast the attackers' logins.
	return sequence(ctx, slices.Concat(slices.Repeat([]action{r.measureCommands(new(timings))}, 3), slices.Repeat([]action{r.measureCommands(&r.idle)}, idleSamples))...)
}

// A front is an attack on one kind of listener.
type front struct {
	hostile.Attack
	listener  string
	addresses []string
}

func (f front) String() string { return "attack on " + f.listener + ": " + f.Name }

func newFronts(listener string, attacks []hostile.Attack, addresses ...string) (fronts []front) {
	for _, a := range attacks {
		fronts = append(fronts, front{a, listener, addresses})
	}
	return fronts
}

// A squad attacks the fronts in turn. Its members attack one address together, or spread out.
type squad struct {
	members  []*hostile.Caller
	fronts   []front
	together bool
}

func (r *run) newSquads() []squad {
	n := r.nodes[0]
	admin := []string{addressOf(n.host, adminPortOfNode)}
	for _, s := range r.servers {
		admin = append(admin, addressOf(s.host, adminPortOfServer))
	}
	direct := addressOf(n.host, directPortOfNode)
	servers := newFronts("servers", hostile.OnServer, r.serverAddresses()...)
	pods := newFronts("pods", hostile.OnPod, addressOf(n.bait, filterPort))
	everything := slices.Concat(servers, newFronts("admin ports", hostile.OnAdmin, admin...), newFronts("the node", hostile.OnNode, direct), newFronts("logins", hostile.OnLogin, ""))
	carriers := slices.Concat(newFronts("carriers", hostile.OnCarrier, direct), newFronts("relayed carriers", hostile.OnCarrier, r.mallory.Server))
	flood := newFronts("pods", []hostile.Attack{hostile.UnfinishedHeads.Times(floodConnections)}, pods[0].addresses...)
	const crowd = numStrangers * 2 / 3
	return []squad{
		{r.strangers[:crowd], everything, true},
		{r.strangers[crowd:], everything, false},
		{slices.Repeat([]*hostile.Caller{r.mallory}, 3), newFronts("servers, with a grant", hostile.OnServer, r.serverAddresses()...), false},
		{slices.Repeat([]*hostile.Caller{r.mallory}, 2), carriers, false},
		{slices.Repeat([]*hostile.Caller{r.flooder}, 2), slices.Concat(flood, pods), false},
	}
}

// besiege attacks in waves, while the innocent user keeps logging in and intercepting.
func (r *run) besiege(ctx context.Context) error {
	attackCtx, cancel := context.WithTimeout(ctx, r.Duration)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for _, c := range r.containers {
		wg.Go(func() { r.watchContainer(attackCtx, c) })
	}
	r.repelled = map[string]error{}
	for _, s := range r.newSquads() {
		order := r.rnd.Perm(len(s.fronts))
		for i, c := range s.members {
			wg.Go(func() {
				for wave := 0; attackCtx.Err() == nil; wave++ {
					turn := wave
					if !s.together {
						turn = wave*len(s.members) + i
					}
					f := s.fronts[order[turn%len(order)]]
					r.sendWave(attackCtx, c, f, f.addresses[(turn+turn/len(order))%len(f.addresses)], s.together && i == 0)
				}
			})
		}
	}
	for attackCtx.Err() == nil {
		if err := r.measureCommands(&r.attacked)(ctx); err != nil {
			return err
		}
		last := len(r.attacked.logins) - 1
		if login, intercept := r.attacked.logins[last], r.attacked.intercepts[last]; max(login, intercept) > time.Second {
			r.logf("  slow: login %s, intercept %s", formatMeasured(login), formatMeasured(intercept))
		}
	}
	wg.Wait()
	for _, c := range append(r.strangers, r.mallory, r.flooder) {
		c.Wait()
	}
	return r.checkFronts()
}

func (r *run) sendWave(ctx context.Context, c *hostile.Caller, f front, address string, announce bool) {
	ctx, cancel := context.WithTimeout(ctx, waveTime)
	defer cancel()
	if announce {
		r.logf("  %s at %s", f, address)
	}
	for ctx.Err() == nil {
		runCtx, stop := context.WithCancel(ctx)
		err := c.Run(runCtx, f.Attack, address)
		if err == nil {
			r.count(f.String(), 1)
		} else {
			r.mu.Lock()
			r.repelled[f.String()] = err
			r.mu.Unlock()
		}
		if err == nil && f.Holds {
			<-ctx.Done()
		}
		// A flood must have the time to arrive.
		_ = retry.Sleep(ctx, time.Second/2+rand.N(time.Second))
		stop()
	}
}

// checkFronts rejects a siege in which an attack was tried but never reached its listener.
func (r *run) checkFronts() (err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for name, cause := range r.repelled {
		if r.result.Counts[name] == 0 {
			err = errors.Join(err, fmt.Errorf("%s: %w", name, cause))
		}
	}
	if err != nil {
		return &Violation{CheckCoverage, err.Error()}
	}
	return nil
}

// watchContainer ends the run if c dies, fills its volume or would be restarted by the kubelet.
func (r *run) watchContainer(ctx context.Context, c *container) {
	const kubeletPeriod = 10 * time.Second
	probe := r.kubernetes.statefulSet.Spec.Template.Spec.Containers[0].LivenessProbe
	var failures int32
	for probed := time.Now(); retry.Sleep(ctx, 250*time.Millisecond) == nil; {
		if err := c.sample(); err != nil {
			r.abort(err)
		}
		if c.AdminAddr == "" || time.Since(probed) < kubeletPeriod {
			continue
		}
		probed = time.Now()
		err := r.probeLiveness(ctx, c, probe)
		if err == nil || ctx.Err() != nil {
			failures = 0
			continue
		}
		failures++
		r.count("failed liveness probes", 1)
		if failures == probe.FailureThreshold {
			r.abort(&Violation{CheckProcesses, fmt.Sprintf("the kubelet would kill %s: %v", c.Name, err)})
		}
	}
}

func (r *run) finishSiege(context.Context) error {
	for _, c := range r.containers {
		r.result.Peaks = append(r.result.Peaks, c.peak)
	}
	if len(r.attacked.intercepts) == 0 {
		return &Violation{CheckCoverage, "no intercept was timed during the attack"}
	}
	r.result.Latencies = []Latency{
		compareTimes("login", r.idle.logins, r.attacked.logins), compareTimes("intercept", r.idle.intercepts, r.attacked.intercepts),
	}
	for _, l := range r.result.Latencies {
		if l.Slowdown() > maxSlowdown {
			r.result.violate(CheckLatency, "another tenant's %s takes %.1f times its idle time, want at most %d", l.Name, l.Slowdown(), maxSlowdown)
		}
	}
	return nil
}

func compareTimes(name string, idle, attacked []time.Duration) Latency {
	slices.Sort(idle)
	slices.Sort(attacked)
	n := len(attacked)
	return Latency{Name: name, Idle: idle[len(idle)/2], Samples: n, Median: attacked[n/2], P90: attacked[n*9/10], Max: attacked[n-1]}
}

func printSiege(w io.Writer, peaks []Peak, latencies []Latency) {
	if len(peaks) > 0 {
		fmt.Fprintf(w, "\n%-22s %9s %9s %9s %9s\n", "peaks in MiB", "memory", "limit", "volume", "size")
	}
	for _, p := range peaks {
		fmt.Fprintf(w, "  %-20s %9d %9d %9d %9d\n", p.Name, p.Memory>>20, p.MemoryLimit>>20, p.Volume>>20, p.VolumeSize>>20)
	}
	if len(latencies) > 0 {
		fmt.Fprintf(w, "\n%-22s %9s %9s %9s %9s %9s %9s\n", "another tenant", "idle", "median", "ratio", "p90", "max", "samples")
	}
	for _, l := range latencies {
		fmt.Fprintf(w, "  %-20s %9s %9s %9.2f %9s %9s %9d\n",
			l.Name, formatMeasured(l.Idle), formatMeasured(l.Median), l.Slowdown(), formatMeasured(l.P90), formatMeasured(l.Max), l.Samples)
	}
}
