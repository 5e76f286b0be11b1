//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"trivet/test/kit/netsim"
)

var cut = netsim.Rule{Cut: true}

// outbound returns the links from s to the other servers.
func (r *run) outbound(s *server) (links []netsim.Pair) {
	for _, other := range r.others(s) {
		links = append(links, netsim.Pair{From: s.host.Name, To: other.host.Name})
	}
	return links
}

func reversed(links ...netsim.Pair) (back []netsim.Pair) {
	for _, l := range links {
		back = append(back, netsim.Pair{From: l.To, To: l.From})
	}
	return back
}

func bothWays(links ...netsim.Pair) []netsim.Pair { return slices.Concat(links, reversed(links...)) }

func (r *run) peerLinks(s *server) []netsim.Pair { return bothWays(r.outbound(s)...) }

func (r *run) clientLinks(s *server) (links []netsim.Pair) {
	for _, host := range []*netsim.Host{r.callers, r.operator.host, r.nodes[0].host} {
		links = append(links, bothWays(netsim.Pair{From: s.host.Name, To: host.Name})...)
	}
	return links
}

func (r *run) serverLinks() (links []netsim.Pair) {
	for _, s := range r.servers {
		links = append(links, r.outbound(s)...)
	}
	return links
}

func (r *run) setRule(links []netsim.Pair, rule netsim.Rule) action {
	return apply(func(l netsim.Pair) error { return r.net.Set(l.From, l.To, rule) }, links...)
}

// withRule applies rule to links while f runs, and checks that it affected packets. It
// cannot require that of every link, because followers rarely exchange packets.
func (r *run) withRule(ctx context.Context, links []netsim.Pair, rule netsim.Rule, f action) error {
	r.logf("  apply %+v to %v", rule, links)
	before := r.net.Counters()
	defer r.net.Heal()
	if err := sequence(ctx, r.setRule(links, rule), f); err != nil {
		return err
	}
	after, affected := r.net.Counters(), uint64(0)
	for _, l := range links {
		c := after[l].Sub(before[l])
		switch {
		case rule.Cut:
			affected += c.Cut
		case rule.Loss > 0:
			affected += c.Lost
		default:
			affected += c.Waited
		}
	}
	r.logf("  %d packets were affected", affected)
	if affected == 0 {
		return errors.New("no packet was affected")
	}
	return nil
}

// partition isolates a server from the others, and sometimes from the clients too.
func (r *run) partition(ctx context.Context) error {
	s := r.target
	return r.withRule(ctx, slices.Concat(r.peerLinks(s), pick(r, nil, r.clientLinks(s))), cut, r.holdAvailable)
}

func (r *run) partitionOneWay(ctx context.Context) error {
	links := r.outbound(r.target)
	return r.withRule(ctx, pick(r, links, reversed(links...)), cut, r.holdAvailable)
}

// partitionPair separates two servers. The third can reach both.
func (r *run) partitionPair(ctx context.Context) error {
	return r.withRule(ctx, bothWays(pick(r, r.outbound(r.target)...)), cut, r.holdAvailable)
}

// losePackets drops 2% to 15% of the packets between servers.
func (r *run) losePackets(ctx context.Context) error {
	return r.withRule(ctx, r.serverLinks(), netsim.Rule{Loss: 0.02 + 0.13*r.rnd.Float64()}, r.holdAvailable)
}

// delayPackets keeps round trips far below the leader's lease. Slower networks need a
// higher Raft multiplier.
func (r *run) delayPackets(ctx context.Context) error {
	d := r.between(5*time.Millisecond, 45*time.Millisecond)
	return r.withRule(ctx, r.serverLinks(), netsim.Rule{Delay: d, Jitter: d}, r.holdAvailable)
}

// limitRate limits a server's links to 50 to 300 kB a second.
func (r *run) limitRate(ctx context.Context) error {
	return r.withRule(ctx, r.peerLinks(r.target), netsim.Rule{Rate: 50e3 + 250e3*r.rnd.Float64()}, r.holdAvailable)
}

func (r *run) cutClients(ctx context.Context) error {
	return r.withRule(ctx, r.clientLinks(r.target), cut, r.holdAvailable)
}

// flap partitions and reconnects a server 3 to 7 times.
func (r *run) flap(ctx context.Context) error {
	links := r.peerLinks(r.target)
	var flips []action
	for _, rule := range slices.Repeat([]netsim.Rule{cut, {}}, 3+r.rnd.IntN(5)) {
		flips = append(flips, r.setRule(links, rule), pause(r.between(100*time.Millisecond, 800*time.Millisecond)))
	}
	return r.withRule(ctx, links, cut, steps(append(flips, r.holdAvailable)...))
}

// killInPartition kills the leader while a follower is partitioned, which loses the
// quorum. Once the partition heals, the two followers must recover by themselves.
func (r *run) killInPartition(ctx context.Context) error {
	step := r.currentStep()
	step.Victims = append(step.Victims, r.leader.Name)
	killLeader := steps(pause(r.between(minHold, maxHold)/2), apply(r.killServer, r.leader), r.hold)
	if err := r.withRule(ctx, r.peerLinks(r.target), cut, killLeader); err != nil {
		return err
	}
	return sequence(ctx, r.holdAvailable, apply(r.startServer, r.leader))
}

// floodWrites exceeds the 512-entry log cache, which still serves compacted entries.
const floodWrites = 800

// snapshotInPartition partitions a follower until the others have compacted the
// entries that it needs, which forces it to install a snapshot.
func (r *run) snapshotInPartition(ctx context.Context) error {
	s, leader := r.target, r.leader
	logged, old := r.logs(s, "nstalled remote snapshot"), listSnapshots(leader)
	flood := func(ctx context.Context) (err error) {
		// The writes are sequential, so that each is a log entry of its own.
		for n, end := 0, time.Now().Add(snapshotTimeout); n < floodWrites && err == nil; n++ {
			err = r.writeThrough(ctx, leader, "flood", time.Until(end))
		}
		return err
	}
	compacted := func(context.Context) error {
		now := listSnapshots(leader)
		if len(now) == 0 || slices.Contains(old, now[0]) {
			return fmt.Errorf("the snapshots of %s are %v, were %v", leader.Name, now, old)
		}
		return nil
	}
	during := steps(r.holdAvailable, flood, r.within(snapshotTimeout, CheckFault, compacted))
	if err := r.withRule(ctx, r.peerLinks(s), cut, during); err != nil {
		return err
	}
	return r.within(healTimeout, CheckRecovery, logged)(ctx)
}
