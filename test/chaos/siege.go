//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/timing/retry"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/chaos/hostile"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/netsim"
)

const (
	// numStrangers ServiceAccounts have no grant. Half of them are in strangerNamespace.
	numStrangers, strangerNamespace = 50, "strangers"
	// The attackers together open at most this many connections, and send at most this many
	// requests and bytes, each second. A siege measures trivet and not the machine, so they
	// must leave some of its CPU time. floodRate applies to the connections to a pod instead.
	connectionRate, requestRate, byteRate = 200, 1000, 200 << 20
	floodRate                             = 1000
	// waveTime is how long an attacker keeps to one attack.
	waveTime = 15 * time.Second

	// nodeDescriptors keeps a node's limit within reach of a process that holds both ends of each
	// connection. floodConnections exceeds that limit.
	nodeDescriptors, floodConnections = 8192, 6500
)

// Siege lets callers without a grant attack every listener of an installation with the chart's
// defaults for the run's duration: 50 ServiceAccounts, a denied user, and pods.
var Siege = &Suite{
	faults:   []faultKind{{name: "siege", run: (*run).besiege}},
	required: []string{countRequests, countExchanges},
	supported: func() error {
		_, err := kubetest.FindTools(context.Background())
		return errors.Join(err, sklookup.Probe())
	},
	network: netsim.Options{Subnet: netip.MustParsePrefix("10.78.0.0/16"), MTU: 32 << 10},
	poll:    retry.Backoff{Min: 200 * time.Millisecond, Max: 2 * time.Second},
	startServers: func(r *run, ctx context.Context) error {
		return sequence(ctx, r.startControlPlane, r.applyChart, r.startChartServers)
	},
	start: func(r *run, ctx context.Context) error {
		return sequence(ctx, r.startChartNode, r.installUsers, r.logInAttackers)
	},
	recover: (*run).recoverFromSiege,
	finish:  (*run).finishSiege,
}

// A siege is what [Siege] adds to a run.
type siege struct {
	kubernetes controlPlane
	containers []*container
	rootCA     string

	// carol logs in only after the attack. mallory has a grant, but is denied before it.
	carol, mallory *user
	strangers      []*hostile.Caller
	// denied has mallory's certificate, and flooder stands for the pods that call web.
	denied, flooder *hostile.Caller
	// repelled holds the latest reason why an attack did not reach its listener; guarded by run.mu.
	repelled map[string]error
}

func seconds(n int32) time.Duration { return time.Duration(n) * time.Second }

// installUsers puts a filter on the pod, and starts the traffic.
func (r *run) installUsers(ctx context.Context) error {
	n := r.nodes[0]
	var bob *user
	var errs [4]error
	bob, errs[0] = r.addKubernetesUser("bob")
	r.carol, errs[1] = r.addKubernetesUser("carol")
	r.mallory, errs[2] = r.addKubernetesUser("mallory")
	r.operator, errs[3] = r.addKubernetesUser("admin")
	if err := errors.Join(errs[:]...); err != nil {
		return err
	}
	if err := r.startIntercept(ctx, bob, localPort, filterPort, "--header="+filterHeader+"=bob"); err != nil {
		return err
	}
	r.startTraffic(r.newInterceptRoute(bob, n))
	r.startTraffic(&route{name: "unmatched requests to " + n.web.Name, dial: r.dialHost(n.web, filterPort), backend: n.web.Name, node: n})
	if err := r.awaitTraffic(ctx); err != nil {
		return err
	}
	r.forbidDamage()
	n.children = n.readChildren()
	return nil
}

func (r *run) logInAttackers(ctx context.Context) error {
	k := &r.kubernetes
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	pace := hostile.NewPace(connectionRate, requestRate, byteRate)
	logIn := func(requester, token string) (_ *hostile.Caller, err error) {
		c := r.newAttacker()
		c.Pace, c.Requester = pace, requester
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
		// The accounts of one namespace share their signing requests, so half have one of their own.
		name, home := r.newName("stranger"), strangerNamespace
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
	r.flooder = r.newAttacker()
	r.flooder.Pace = hostile.NewPace(floodRate, requestRate, byteRate)
	var err error
	r.denied, err = logIn("mallory", k.tokens["mallory"])
	if err != nil {
		return err
	}
	return sequence(ctx, r.commandAs(r.mallory, "list", "-A"), r.command("admin", "identity", "deny", "k8s:mallory"))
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
	everything := slices.Concat(
		newFronts("servers", hostile.OnServer, r.serverAddresses()...),
		newFronts("admin ports", hostile.OnAdmin, admin...),
		newFronts("the node", hostile.OnNode, addressOf(n.host, directPortOfNode)),
		newFronts("logins", hostile.OnLogin, ""))
	flood := hostile.UnfinishedHeads.Times(floodConnections)
	filtered := newFronts("a filtered port", append([]hostile.Attack{flood}, hostile.OnPod...), addressOf(n.web, filterPort))
	const crowd = numStrangers * 2 / 3
	return []squad{
		{r.strangers[:crowd], everything, true},
		{r.strangers[crowd:], everything, false},
		{slices.Repeat([]*hostile.Caller{r.denied}, 3), everything, false},
		{slices.Repeat([]*hostile.Caller{r.flooder}, 2), filtered, false},
		{[]*hostile.Caller{r.flooder}, newFronts("an agent port", hostile.OnAgent, addressOf(n.web, agentPort)), false},
	}
}

// besiege attacks in waves. The node may give intercepted requests to the application meanwhile,
// but none may fail.
func (r *run) besiege(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.Duration)
	defer cancel()
	r.allow(diverts, isTunneled)
	var wg sync.WaitGroup
	for _, c := range r.containers {
		wg.Go(func() { r.watchContainer(ctx, c) })
	}
	r.repelled = map[string]error{}
	for _, s := range r.newSquads() {
		order := r.rnd.Perm(len(s.fronts))
		for i, c := range s.members {
			wg.Go(func() {
				for wave := 0; ctx.Err() == nil; wave++ {
					turn := wave
					if !s.together {
						turn = wave*len(s.members) + i
					}
					f := s.fronts[order[turn%len(order)]]
					r.sendWave(ctx, c, f, f.addresses[(turn+turn/len(order))%len(f.addresses)], s.together && i == 0)
				}
			})
		}
	}
	wg.Wait()
	for _, c := range append(r.strangers, r.denied, r.flooder) {
		c.Wait()
	}
	return r.checkFronts()
}

// recoverFromSiege checks that the intercept has its requests again, that a new user can log in
// and intercept, and that the denied user is still denied.
func (r *run) recoverFromSiege(ctx context.Context) error {
	if err := sequence(ctx, r.awaitServers, r.awaitTraffic); err != nil {
		return err
	}
	r.forbidDamage()
	if err := r.startIntercept(ctx, r.carol, localPort, filterPort, "--header="+filterHeader+"=carol"); err != nil {
		return err
	}
	if out := r.runAs(ctx, r.mallory, "list", "-A"); out.code == 0 {
		return &Violation{CheckRevocation, "a denied user's command succeeds: " + out.String()}
	}
	return sequence(ctx, apply(r.stopUser, r.carol), r.awaitTraffic)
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
	return nil
}
