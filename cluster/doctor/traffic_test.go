//go:build linux

package doctor

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	nodev1 "trivet/proto/trivet/node/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

func TestTrafficSumsRecentSamples(t *testing.T) {
	hold := func(node string, age, duration time.Duration, requests uint64) *server {
		sample := &nodev1.TrafficSample{Duration: int64(duration), Intercepts: map[string]*nodev1.InterceptCounts{
			"mine": {Requests: requests, OpenConnections: 1}, "other": {Requests: 999},
		}}
		return &server{health: &peerv1.HealthResponse{Nodes: []*peerv1.NodeHealth{
			{Node: node, Age: int64(age), Report: &nodev1.ReportHealthRequest{Traffic: sample}},
		}}}
	}
	got := mergeSamples([]*server{
		{}, // unreachable
		hold("moved", 9*time.Second, time.Second, 999),
		hold("moved", time.Second, 5*time.Second, 50),
		hold("moved", 6*time.Second, time.Second, 999),
		hold("steady", 0, 2*time.Second, 5),
		hold("silent", time.Minute, time.Second, 999),
		hold("invalid", 0, 0, 999),
		hold("unrelated", 0, time.Second, 999),
	}, 15*time.Second).Sum([]string{"moved", "steady", "silent", "invalid"}, []string{"mine"})
	want := &operatorv1.InterceptTraffic{Nodes: 4, ReportingNodes: 2, RequestRate: 12.5, OpenConnections: 2}
	if !proto.Equal(got, want) {
		t.Errorf("Sum = %v, want %v", got, want)
	}
}

// Every user may ask for a diagnosis, and pays only for small reports.
func TestSamplesAreSentOnlyOnRequest(t *testing.T) {
	s := New(Config{})
	s.reports[processKey{"node", "traffic"}] = storedReport{report: &nodev1.ReportHealthRequest{Traffic: new(nodev1.TrafficSample)}}
	for _, want := range []bool{false, true} {
		if got := s.listReports(want)[0].GetReport().GetTraffic() != nil; got != want {
			t.Errorf("listReports(%t) has a sample: %t", want, got)
		}
	}
}
