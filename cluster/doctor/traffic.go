//go:build linux

package doctor

import (
	"context"
	"sync"
	"time"

	"trivet/fsm"
	nodev1 "trivet/proto/trivet/node/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

const (
	// trafficTTL is how long callers share one query of the members.
	trafficTTL = time.Second
	// trafficTimeout is the delay that a hung member adds. Its nodes count as unreported.
	trafficTimeout = 500 * time.Millisecond
)

// Traffic holds the latest sample of each node that has a recent one. It is read-only.
type Traffic map[string]*nodev1.TrafficSample

type trafficCache struct {
	mu      sync.Mutex
	traffic Traffic
	read    time.Time
}

// ReadTraffic collects the samples from all members. It fails only after Raft has shut down.
func (s *Service) ReadTraffic(ctx context.Context) (Traffic, error) {
	c := &s.traffic
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.read) < trafficTTL {
		return c.traffic, nil
	}
	// A caller that gives up must not leave a partial result for the other callers.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), trafficTimeout)
	defer cancel()
	f, err := s.gather(ctx, &peerv1.HealthRequest{Traffic: true})
	if err != nil {
		return nil, err
	}
	c.traffic, c.read = mergeSamples(f.servers, findMaxSilence(f.root)), time.Now()
	return c.traffic, nil
}

// mergeSamples keeps one sample per node. After a failover, two servers hold one.
func mergeSamples(servers []*server, maxAge time.Duration) Traffic {
	traffic, ages := Traffic{}, map[string]time.Duration{}
	for _, srv := range servers {
		for _, n := range srv.health.GetNodes() {
			node, age, sample := n.GetNode(), time.Duration(n.GetAge()), n.GetReport().GetTraffic()
			if sample.GetDuration() > 0 && age < maxAge && (traffic[node] == nil || age < ages[node]) {
				traffic[node], ages[node] = sample, age
			}
		}
	}
	return traffic
}

// Sum adds up the rates of intercepts on the given distinct nodes.
func (t Traffic) Sum(nodes, intercepts []string) *operatorv1.InterceptTraffic {
	sum := &operatorv1.InterceptTraffic{Nodes: uint32(len(nodes))}
	for _, node := range nodes {
		sample := t[node]
		if sample == nil {
			continue
		}
		sum.ReportingNodes++
		seconds := time.Duration(sample.GetDuration()).Seconds()
		for _, id := range intercepts {
			counts := sample.GetIntercepts()[id]
			sum.OpenConnections += counts.GetOpenConnections()
			sum.ConnectionRate += float64(counts.GetConnections()) / seconds
			sum.RequestRate += float64(counts.GetRequests()) / seconds
			sum.ToClientRate += float64(counts.GetBytesToClient()) / seconds
			sum.FromClientRate += float64(counts.GetBytesFromClient()) / seconds
		}
	}
	return sum
}

// copySample bounds a node's sample by dropping unknown intercepts and unknown fields.
func copySample(root *fsm.Root, sample *nodev1.TrafficSample) *nodev1.TrafficSample {
	if sample == nil {
		return nil
	}
	out := &nodev1.TrafficSample{Duration: sample.GetDuration(), Intercepts: map[string]*nodev1.InterceptCounts{}}
	for id, c := range sample.GetIntercepts() {
		if _, ok := root.Intercept(id); ok {
			out.Intercepts[id] = &nodev1.InterceptCounts{
				Connections: c.GetConnections(), OpenConnections: c.GetOpenConnections(), Requests: c.GetRequests(),
				BytesToClient: c.GetBytesToClient(), BytesFromClient: c.GetBytesFromClient(),
			}
		}
	}
	return out
}
