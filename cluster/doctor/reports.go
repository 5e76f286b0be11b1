//go:build linux

package doctor

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/stringsx"
	nodev1 "trivet/proto/trivet/node/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// Limits of a stored report.
const (
	maxProblems     = 8
	maxMessageBytes = 400
)

// nodeHints holds the repair for each check that a node may report. Nodes supply neither
// hints nor new names, since operators run the hints and metrics carry the names.
var nodeHints = map[string]string{
	"certificate": "see the node's log for renewal errors; " +
		"if it cannot renew, restart it with a token from `trivet admin token create --role node --name NODE`",
	"cgroup": "enable the memory, cpu and pids controllers on the machine and for the node's cgroup, or set modules.enabled to false",
	"disk":   "repair the disk of the node's state directory; if it is full, free space or lower modules.retention.sizeMiB",
	"overload": "look for a flood of intercepted pods; " +
		"if the traffic is real, raise the node's CPU request or memory limit (node.resources in the chart), or its limit of open files",
	"source-address": "make the network plug-in attach its cgroup programs alongside others",
	"process":        "see the node's log and `trivet admin actors --node NODE`; restart the node if this persists",
	"sink":           "repair the sink's disk, database or settings; `trivet module status NAME` has the details",
	"logging":        "repair whatever reads the node's standard error, such as journald or the container runtime",
	"supervision":    "the node tries again by itself; the details are in its log: `trivet debug logs --node NODE`",
	"workloads": "start containerd, or correct its socket (node.containerdSocket in the chart) or the workload file; " +
		"the node's log has the error",
}

type processKey struct{ node, process string }

type storedReport struct {
	report   *nodev1.ReportHealthRequest // immutable
	received time.Time
	address  string
	// clockOffset is how far the node's clock was ahead, less the report's time in transit.
	clockOffset time.Duration
}

// RecordNode stores a bounded copy of a report from address. It fails if the node is not registered or
// the process is unknown.
func (s *Service) RecordNode(node, address string, req *nodev1.ReportHealthRequest) error {
	if _, found := s.cfg.Root().Node(node); !found {
		return errs.Errorf(codes.NotFound, "node %q is not registered", node)
	}
	if !slices.Contains([]string{"traffic", "modules", "debug"}, req.GetProcess()) {
		return errs.Errorf(codes.InvalidArgument, "unknown process %.40q", req.GetProcess())
	}
	report := &nodev1.ReportHealthRequest{Process: req.GetProcess(), CertificateExpiry: req.GetCertificateExpiry()}
	report.Traffic = copySample(s.cfg.Root(), req.GetTraffic())
	for _, p := range req.GetProblems()[:min(len(req.GetProblems()), maxProblems)] {
		check, level, text := p.GetCheck(), p.GetLevel(), p.GetMessage()
		if level != warning {
			level = critical // the report of another build may say it in another way
		}
		if nodeHints[check] == "" {
			check = "process"
		}
		text = stringsx.Truncate(text, maxMessageBytes)
		report.Problems = append(report.Problems, &operatorv1.Finding{Check: check, Level: level, Message: text})
	}
	stored := storedReport{report: report, received: time.Now(), address: address}
	if req.GetTime() != 0 {
		stored.clockOffset = time.Unix(0, req.GetTime()).Sub(stored.received)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reports[processKey{node: node, process: req.GetProcess()}] = stored
	return nil
}

func (s *Service) listReports(withTraffic bool) []*peerv1.NodeHealth {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]*peerv1.NodeHealth, 0, len(s.reports))
	for key, r := range s.reports {
		if !withTraffic {
			r.report = &nodev1.ReportHealthRequest{
				Process:           r.report.GetProcess(),
				CertificateExpiry: r.report.GetCertificateExpiry(),
				Problems:          r.report.GetProblems(),
			}
		}
		list = append(list, &peerv1.NodeHealth{
			Node: key.node, Age: int64(time.Since(r.received)), Report: r.report, ClockOffset: int64(r.clockOffset), Address: r.address,
		})
	}
	return list
}

func (s *Service) forgetDeletedNodes() {
	s.mu.Lock()
	defer s.mu.Unlock()
	root := s.cfg.Root()
	maps.DeleteFunc(s.reports, func(key processKey, _ storedReport) bool {
		_, found := root.Node(key.node)
		return !found
	})
}
