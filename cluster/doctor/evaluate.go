//go:build linux

package doctor

import (
	"fmt"
	"iter"
	"slices"
	"time"

	"trivet/cluster/catalog"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/health"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// Levels of findings.
const (
	critical = health.Critical
	unknown  = "unknown" // the check should be possible, but is not
	warning  = health.Warning
	note     = "note"    // normal, and not trivet's concern
	skipped  = "skipped" // the check does not apply, or the caller may not see it
	healthy  = health.OK
)

// maxPerClass bounds a response when many nodes share a problem.
const maxPerClass = 50

// state is the part of [trivet/fsm.Root] that checks read.
type state interface {
	WorkloadOf(*commandv1.InterceptSpec) *commandv1.WorkloadRow
	WorkloadsOn(node string) iter.Seq[*commandv1.WorkloadRow]
	WorkloadLimit() int
	Policies(func(*commandv1.PolicyRow) bool)
	Len(fsm.Table) int
	Meta() *commandv1.MetaRow
	Identity(uri string) (*commandv1.IdentityRow, bool)
	Node(name string) (*commandv1.NodeRow, bool)
	Nodes(func(*commandv1.NodeRow) bool)
	Sessions(func(*commandv1.SessionRow) bool)
	Keys(func(*commandv1.KeyRow) bool)
	Intercepts(func(*commandv1.InterceptRow) bool)
	Modules(func(*commandv1.ModuleRow) bool)
	InstancesOf(module string) iter.Seq[*commandv1.InstanceRow]
	RolloutsOf(module string) iter.Seq[*commandv1.RolloutRow]
}

// facts is the input of a diagnosis. Its methods do no I/O.
type facts struct {
	now        time.Time
	root       state
	local      *peerv1.HealthResponse
	servers    []*server
	nonMembers []*server // see Config.NonMembers
	connected  func(node string) bool
	rootPEM    []byte
	// stateUnknown is set if root may lack anything, even all.
	stateUnknown bool
	// settled is a revision that every server has had time to apply.
	settled uint64
	// caller is the SPIFFE URI of who asks. It is empty in the periodic diagnosis.
	caller string

	// unserved is empty in the periodic diagnosis, which has no use for notes.
	unserved map[catalog.Key]unservedWorkload

	// On Kubernetes: trivet's namespace, and the nodes without trivet by fault and by choice.
	namespace    string
	bareNodes    []bareNode
	leftOutNodes []string
	serverPods   []*operatorv1.Pod
}

func (f *facts) evaluate(client *Client) findings {
	var out findings
	hasQuorum := f.checkQuorum(&out)
	f.checkScheduling(&out, hasQuorum)
	f.checkSplit(&out)
	f.checkConnections(&out)
	f.checkServers(&out, client, hasQuorum)
	f.addKubernetesHints(out)
	if f.stateUnknown {
		out.aboutCluster().add("state", unknown, "repair the servers first",
			"nodes, intercepts, modules and certificates are not known: %s has had no leader since it started",
			f.local.GetServer().GetName())
		return out
	}
	f.checkNodes(&out, client)
	f.checkAnyNodeWorks(&out)
	f.checkCoverage(&out, client)
	f.checkIntercepts(&out, client)
	if client != nil {
		out.aboutCluster().add("diagnosis", skipped, "", "disks, bundles, modules, sinks and certificates need the operator or viewer role")
		return out
	}
	f.checkPlacement(&out)
	f.checkModules(&out)
	f.checkPolicies(&out)
	f.checkAuthority(&out)
	return out
}

// addKubernetesHints adds the commands that work only if the servers run on Kubernetes.
func (f *facts) addKubernetesHints(out findings) {
	for _, finding := range out {
		if f.namespace != "" && finding.GetHint() == serverhealth.RepairDNS {
			finding.Hint += "; see `kubectl -n kube-system get pods -l k8s-app=kube-dns`"
		}
	}
}

type findings []*operatorv1.Finding

// A subject adds findings about one object.
type subject struct {
	out          *findings
	kind, target string
}

func (l *findings) about(kind, target string) subject {
	return subject{out: l, kind: kind, target: target}
}
func (l *findings) aboutCluster() subject { return l.about("cluster", "cluster") }

func (s subject) add(check, level, hint, format string, args ...any) {
	*s.out = append(*s.out, &operatorv1.Finding{
		Kind: s.kind, Target: s.target, Check: check, Level: level, Message: fmt.Sprintf(format, args...), Hint: hint,
	})
}

// A Class groups the findings of one check that have the same level.
type Class struct{ Kind, Check, Level string }

func classify(f *operatorv1.Finding) Class {
	return Class{Kind: f.GetKind(), Check: f.GetCheck(), Level: f.GetLevel()}
}

func (l findings) count() map[Class]int {
	counts := make(map[Class]int)
	for _, f := range l {
		counts[classify(f)]++
	}
	return counts
}

// summarize sorts the findings by severity and truncates each class.
func (l findings) summarize() (out findings) {
	total, seen := l.count(), make(map[Class]int)
	for _, f := range l {
		c := classify(f)
		seen[c]++
		if seen[c] <= maxPerClass {
			out = append(out, f)
		} else if seen[c] == total[c] {
			out.about(c.Kind, "*").add(c.Check, c.Level, "", "%d more findings of this check are not shown", total[c]-maxPerClass)
		}
	}
	order := []string{critical, unknown, warning, note, skipped, healthy}
	slices.SortStableFunc(out, func(a, b *operatorv1.Finding) int {
		return slices.Index(order, a.GetLevel()) - slices.Index(order, b.GetLevel())
	})
	return out
}

// since returns the age of a time in the replicated state.
func (f *facts) since(unixNano int64) time.Duration {
	return f.now.Sub(time.Unix(0, unixNano)).Round(time.Second)
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
