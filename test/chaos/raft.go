//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"trivet/cluster"
	"trivet/dev/launch"
	"trivet/internal/config"
	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/chaos/check"
	"trivet/test/chaos/load"
	"trivet/test/chaos/planted"
	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
)

// Raft tests the consistency and availability of the servers, and an intercept through them,
// under brief faults.
var Raft = &Suite{
	faults: []faultKind{
		{name: "kill", about: "kill %s", run: (*run).killOne, main: true, rootless: true},
		{name: "freeze", about: "freeze %s", run: (*run).freezeOne, main: true, rootless: true},
		{name: "partition", about: "partition %s", run: (*run).partition, main: true},
		{name: "actor-crash", about: "crash %s", run: (*run).crashActor, main: true, hitsActor: true, needsHooks: true, rootless: true},
		{name: "logs-blocked", about: "block the logs of %s, the node and the client", run: (*run).blockLogs, main: true, rootless: true},
		{
			name: "node-disk-frozen", about: "freeze the node's disk, and kill %s",
			run: (*run).killWithFrozenDisk, main: true, freezesDisk: true,
		},
		{
			name: "all-disks-slow", about: "slow down the disks of all servers, including %s",
			aim: atAll, run: (*run).slowAllDisks, main: true, needsHooks: true, rootless: true,
		},
		{
			name: "all-disks-low", about: "nearly fill the disks of all servers, including %s",
			aim: atAll, run: (*run).fillAllDisks, main: true,
		},
		{name: "actor-block", about: "block %s", aim: atLeader, run: (*run).blockActor, hitsActor: true, needsHooks: true, rootless: true},
		{name: "kill-two", about: "kill all servers except %s", aim: atOthers, run: (*run).killTwo, rootless: true},
		{name: "kill-all", about: "kill all servers, including %s", aim: atAll, run: (*run).killAll, rootless: true},
		{name: "freeze-all", about: "freeze all servers, including %s", aim: atAll, run: (*run).freezeAll, rootless: true},
		{name: "restart", about: "restart %s", run: (*run).restartOne, rootless: true},
		{
			name: "rolling-restart", about: "restart all servers in turn, including %s",
			aim: atAll, run: (*run).restartInTurn, rootless: true,
		},
		{
			name: "transfer-storm", about: "transfer leadership repeatedly, starting from %s",
			aim: atAll, run: (*run).transferRepeatedly, rootless: true,
		},
		{
			name: "clock-jump", about: "skew the clock of %s, and transfer leadership to it",
			run: (*run).jumpClock, needsHooks: true, rootless: true,
		},
		{name: "asymmetric", about: "partition %s in one direction", run: (*run).partitionOneWay},
		{name: "bridge", about: "cut the link between %s and one other server", run: (*run).partitionPair},
		{name: "loss", about: "drop packets between all servers, including %s", aim: atAll, run: (*run).losePackets},
		{name: "delay", about: "delay packets between all servers, including %s", aim: atAll, run: (*run).delayPackets},
		{name: "slow-link", about: "throttle the links of %s", run: (*run).limitRate},
		{name: "client-cut", about: "partition %s from the clients and the node", run: (*run).cutClients},
		{name: "flapping", about: "partition %s repeatedly", run: (*run).flap},
		{name: "kill-in-partition", about: "partition %s, and then kill the leader", aim: atFollower, run: (*run).killInPartition},
		{name: "snapshot-in-partition", about: "partition %s until it needs a snapshot", aim: atFollower, run: (*run).snapshotInPartition},
		{name: "disk-full", about: "fill the disk of %s", run: (*run).fillDisk},
		{name: "disk-slow", about: "slow down the disk of %s", run: (*run).slowDisk, needsHooks: true, rootless: true},
		{name: "disk-hung", about: "hang the disk of %s", run: (*run).hangDisk, needsHooks: true, rootless: true},
		{name: "disk-failing", about: "fail the disk writes of %s", run: (*run).failDisk, needsHooks: true, rootless: true},
		{name: "corrupt", about: "corrupt the files of %s", run: (*run).corruptFile},
		{name: "remove-and-add", about: "remove %s, and add it again", run: (*run).removeAndAdd, rootless: true},
		{name: "replace", about: "wipe and replace %s", aim: atFollower, run: (*run).replaceFollower, rootless: true},
	},
	bugs: []planted.Bug{
		planted.LostWrite, planted.StaleRead, planted.DroppedByte, planted.EarlyExpiry, planted.SkippedEvent, planted.DoubleApply,
	},
	required: []string{
		"linearizable", "revisions", "one winner", "exactly once", check.NoLostWrite, check.NoStaleRead,
		"watch", "snapshots", "expiry", "digests",
		countRequests, countExchanges,
	},
	server: cluster.ConfigFile{
		AllowWithoutPolicies: true,
		Modules:              cluster.ModulesConfig{AllowUnsigned: true},
		// Even a short partition forces the installation of a snapshot.
		Snapshot: cluster.SnapshotConfig{Threshold: 256, Interval: config.Duration(2 * time.Second), TrailingLogs: 64},
	},
	// The disk fills quickly.
	serverDisk: 192 << 20,
	poll:       retry.Backoff{Min: 25 * time.Millisecond, Max: 25 * time.Millisecond},
	minPause:   200 * time.Millisecond, maxPause: 1500 * time.Millisecond,
	start:   (*run).startClients,
	recover: func(r *run, ctx context.Context) error { return sequence(ctx, r.awaitHealthy, r.awaitTraffic) },
	finish:  (*run).checkHistory,
}

const (
	// A fault lasts for at least a random time between minHold and maxHold.
	minHold, maxHold = 2 * time.Second, 5 * time.Second
	// availableTimeout bounds the write outage caused by a fault that spares a
	// majority. It is far above the time needed on an idle machine.
	availableTimeout = 15 * time.Second
	// minWrites is the number of acknowledged writes that demonstrates availability.
	minWrites = 10
	// healTimeout bounds each wait within a fault, and recoveryTimeout the one after it.
	healTimeout, recoveryTimeout = 30 * time.Second, 45 * time.Second
	// rpcTimeout bounds an RPC that is not part of the load.
	rpcTimeout = time.Second
)

// raftClients is the load of the Raft suite and its view of the servers.
type raftClients struct {
	dialer *dialer
	load   *load.Load
	writes *writeTracker
	// leader led when the cluster was last found healthy.
	leader *server
	// target is the server at which the current fault aims.
	target *server
	// actor is the target of a fault that hits an actor, and actorHost the server or node that runs it.
	actor     fault.Actor
	actorHost *launch.Process
	// midnight is the origin of the history's times.
	midnight time.Time
}

func (r *run) startClients(ctx context.Context) (err error) {
	r.dialer, err = newDialer(r.cluster, r.servers, r.callers.NS)
	if err != nil {
		return err
	}
	r.onClose(r.dialer.close)
	if err := sequence(ctx, r.eventually(CheckRecovery, r.checkHealthy), r.startProduct); err != nil {
		return err
	}
	year, month, day := r.start.Date()
	r.midnight = r.start.Add(time.Date(year, month, day, 0, 0, 0, 0, time.Local).Sub(r.start)) // keeps the monotonic reading
	r.writes = newWriteTracker()
	r.load = load.Start(ctx, load.Config{
		Dialer: r.dialer, Servers: numServers, Start: r.midnight, Seed: r.Seed, OnWrite: r.writes.record,
		Registers: 8, Agents: 4, Intercepts: 2, Watches: numServers + 1, ThinkTime: 20 * time.Millisecond,
	})
	r.onClose(func() error {
		r.load.Stop()
		return nil
	})
	return nil
}

// now returns the time on the clock of the load's history.
func (r *run) now() int64 { return int64(time.Since(r.midnight)) }

// An aim says which servers a fault hits.
type aim int

const (
	atOne aim = iota // the leader as often as a follower
	atLeader
	atFollower
	atOthers // all but one
	atAll
)

// takeAim sets r.target, and describes the step in terms of it.
func (r *run) takeAim(ctx context.Context, k faultKind, step *Step) error {
	// The leader may have changed since the last recovery.
	if err := r.within(recoveryTimeout, CheckRecovery, r.checkHealthy)(ctx); err != nil {
		return err
	}
	follower := pick(r, r.others(r.leader)...)
	r.target = map[aim]*server{atLeader: r.leader, atAll: r.leader, atFollower: follower}[k.aim]
	if r.target == nil {
		r.target = pick(r, r.leader, follower)
	}
	if k.hitsActor {
		r.aimAtActor(k, step)
		return nil
	}
	victims, role := []*server{r.target}, "follower"
	switch k.aim {
	case atOthers:
		victims = r.others(r.target)
	case atAll:
		victims = r.servers
	}
	for _, s := range victims {
		step.Victims = append(step.Victims, s.Name)
	}
	if r.target == r.leader {
		role = "leader"
	}
	if streams, _ := devtest.Metric(ctx, r.target.Process, "trivet_relay_streams"); streams > 0 {
		role += " and relay"
	}
	step.About = fmt.Sprintf(k.about, r.target.Name+" ("+role+")")
	return nil
}

// hold lets the current fault last.
func (r *run) hold(ctx context.Context) error {
	return retry.Sleep(ctx, r.between(minHold, maxHold)-time.Since(r.stepStart))
}

// holdAvailable is like hold but also requires the cluster to acknowledge writes,
// extending the fault if necessary.
func (r *run) holdAvailable(ctx context.Context) error {
	if !r.writes.await(ctx, r.now(), minWrites, availableTimeout) {
		message := fmt.Sprintf("fewer than %d writes acknowledged within %s despite a healthy majority", minWrites, availableTimeout)
		return &Violation{CheckAvailability, message}
	}
	r.count(string(CheckAvailability), 1)
	return r.hold(ctx)
}

// control returns a client for s whose connection the load does not use.
func (r *run) control(s *server) operatorsvc.OperatorClient {
	return operatorsvc.NewOperatorClient(r.dialer.Operator(slices.Index(r.servers, s), -1))
}

func (r *run) statusOf(ctx context.Context, s *server) (*operatorv1.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	st, err := r.control(s).Status(ctx, &operatorv1.StatusRequest{})
	if err != nil {
		return nil, fmt.Errorf("get status of %s: %w", s.Name, err)
	}
	return st, nil
}

// leaderOf returns the leader that s is in contact with, and the revision of s.
func (r *run) leaderOf(ctx context.Context, s *server) (*server, uint64, error) {
	st, err := r.statusOf(ctx, s)
	if err != nil {
		return nil, 0, err
	}
	i := slices.IndexFunc(r.servers, func(s *server) bool { return s.Name == st.GetLeader() })
	if i < 0 || !st.GetReady() {
		return nil, 0, fmt.Errorf("%s has no contact with a leader (term %d)", s.Name, st.GetTerm())
	}
	return r.servers[i], st.GetRevision(), nil
}

func (r *run) awaitHealthy(ctx context.Context) error {
	err := r.within(recoveryTimeout, CheckRecovery, steps(apply(r.restartIfExited, r.servers...), r.checkHealthy))(ctx)
	for _, s := range r.servers {
		s.mayExit = false
	}
	return err
}

// restartIfExited restarts, at most once, a server that has given up on its disk. It may
// do that well after the fault is healed.
func (r *run) restartIfExited(s *server) error {
	if !s.mayExit || s.Running() {
		return nil
	}
	r.logf("  %s exited: %s", s.Name, s.ExitState())
	s.mayExit = false
	return r.startServer(s)
}

// checkHealthy checks that all servers agree on a leader, accept writes and have caught up.
func (r *run) checkHealthy(ctx context.Context) error {
	var newest uint64
	for i, s := range r.servers {
		leader, revision, err := r.leaderOf(ctx, s)
		if err != nil {
			return err
		}
		if i > 0 && leader != r.leader {
			return fmt.Errorf("%s follows %s, but another server follows %s", s.Name, leader.Name, r.leader.Name)
		}
		r.leader, newest = leader, max(newest, revision)
	}
	for _, s := range r.servers {
		writeErr := r.writeThrough(ctx, s, "probe-"+s.Name, 3*rpcTimeout)
		st, err := r.statusOf(ctx, s)
		if err := errors.Join(writeErr, err); err != nil {
			return err
		}
		if st.GetRevision() < newest {
			return fmt.Errorf("%s is at revision %d, behind %d", s.Name, st.GetRevision(), newest)
		}
	}
	return nil
}

func (r *run) writeThrough(ctx context.Context, s *server, key string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if _, err := r.control(s).PutConfig(ctx, &operatorv1.PutConfigRequest{Key: key, Value: []byte(time.Now().String())}); err != nil {
		return fmt.Errorf("write through %s: %w", s.Name, err)
	}
	return nil
}
