//go:build linux

package doctor

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/identity"
	"trivet/fsm"
	"trivet/internal/auth/pattern"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	day = 24 * time.Hour
	// stallTimeout is several times the leader's timeout for one assignment.
	stallTimeout = 10 * time.Minute
	// takeUpTimeout outlasts the time in which a node replaces a stalled stream.
	takeUpTimeout = 30 * time.Second
	// rootCritical is how long before the root's expiry its renewal cannot wait for a holiday to end.
	rootCritical = 30 * day
)

func (f *facts) checkIntercepts(out *findings, client *Client) {
	// A client also counts as away while the node that it needs takes no tunnels.
	const advice = "if the client is running, check the pod's node; otherwise wake it"
	for row := range f.root.Intercepts {
		away := row.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_AWAY
		visible := client == nil || row.GetIdentity() == client.Identity
		if !visible || row.GetParent() != "" || row.GetRevoked() {
			continue
		}
		if !away {
			f.checkTakenUp(out, row)
			continue
		}
		// Laptops sleep, and the application serves the traffic meanwhile.
		level, spec := note, row.GetSpec()
		if row.GetIdentity() == f.caller {
			level = critical
		}
		out.about("intercept", spec.GetName()).add("owner", level,
			advice+", or remove the intercept with `trivet stop "+errs.ShellQuote(row.GetId())+"`",
			"%s was found to be away %s ago, so the requests of intercept %s go to %s/%s",
			row.GetIdentity(), f.since(row.GetAwaySince()), row.GetId(), spec.GetNamespace(), spec.GetWorkload())
	}
}

// checkTakenUp reports an intercept that still waits for the node of one of its pods.
func (f *facts) checkTakenUp(out *findings, row *commandv1.InterceptRow) {
	spec, waited := row.GetSpec(), f.since(row.GetModifiedAt())
	waiting := row.GetDisposition() == commandv1.Disposition_DISPOSITION_WAITING ||
		row.GetDisposition() == commandv1.Disposition_DISPOSITION_NO_AGENT
	if !waiting || waited < takeUpTimeout {
		return
	}
	for _, pod := range f.root.WorkloadOf(spec).GetPods() {
		node, registered := f.root.Node(pod.GetNode())
		served := registered && node.GetDrain() == nil && fsm.ExpectsAgent(pod) && !pod.GetSidecar()
		selected := spec.GetPodName() == "" || spec.GetPodName() == pod.GetName()
		answered := slices.ContainsFunc(row.GetPods(), func(r *commandv1.PodReport) bool { return r.GetPodUid() == pod.GetUid() })
		if served && selected && !answered {
			out.about("intercept", spec.GetName()).add("waiting", critical,
				"check that the client can reach the node, and see `trivet admin actors --node "+errs.ShellQuote(pod.GetNode())+"`",
				"has waited %s for node %s to intercept pod %s/%s", waited, pod.GetNode(), spec.GetNamespace(), pod.GetName())
			return
		}
	}
}

// checkPolicies reports the patterns that match nothing, which earlier releases stored.
func (f *facts) checkPolicies(out *findings) {
	for row := range f.root.Policies {
		stored := &operatorv1.Policy{
			Identities: row.GetIdentities(), Namespaces: row.GetNamespaces(), Workloads: row.GetWorkloads(),
			WithheldEnvironment: row.GetWithheldEnvironment(),
		}
		normal := proto.CloneOf(stored)
		if pattern.Normalize(normal, f.root.Meta().GetClusterId()) != nil || !proto.Equal(normal, stored) {
			out.about("policy", row.GetName()).add("patterns", warning,
				"see `trivet admin policy list -o wide`, and set the policy again", "has a pattern that matches nothing")
		}
	}
}

func (f *facts) checkModules(out *findings) {
	for row := range f.root.Modules {
		sub := out.about("module", row.GetName())
		f.checkInstances(sub, row)
		f.checkRollout(sub, row)
	}
}

func (f *facts) checkInstances(sub subject, module *commandv1.ModuleRow) {
	var failed []*commandv1.InstanceRow
	total, running := 0, 0
	for i := range f.root.InstancesOf(sub.target) {
		if n, _ := f.root.Node(i.GetNode()); n.GetModulesAbsent() {
			continue // reported as a problem of the node
		}
		total++
		switch {
		case i.GetState() == deployer.ModuleInstanceState_SUCCEEDED:
			running++
		case i.GetState() == deployer.ModuleInstanceState_FAILED, i.GetMessage() != "": // a retry keeps the message
			failed = append(failed, i)
		}
	}
	hint := fmt.Sprintf("see `trivet module status %s`", sub.target)
	switch {
	case len(failed) > 0:
		retry := "deploy"
		if failed[0].GetDesiredState() == deployer.ModuleState_UNDEPLOYED && module.GetState() != deployer.ModuleState_DEPLOYED {
			retry = "delete" // the node failed to stop it
		}
		sub.add("instances", critical, fmt.Sprintf("%s, fix the cause and run `trivet module %s %s`", hint, retry, sub.target),
			"failed on %d of %d nodes; %s: %.400s", len(failed), total, failed[0].GetNode(), failed[0].GetMessage())
	case module.GetState() != deployer.ModuleState_DEPLOYED:
		// The module is not meant to run.
	case running < total || total == 0:
		sub.add("instances", warning, hint, "runs on %d of %d available nodes", running, total)
	default:
		sub.add("instances", healthy, "", "runs on %d of %d available nodes", running, total)
	}
}

// checkRollout checks the latest rollout of a module.
func (f *facts) checkRollout(sub subject, module *commandv1.ModuleRow) {
	var last *commandv1.RolloutRow
	for r := range f.root.RolloutsOf(sub.target) {
		if r.GetCreateRevision() >= last.GetCreateRevision() {
			last = r
		}
	}
	switch last.GetState() {
	case commandv1.RolloutState_ROLLOUT_STATE_PAUSED:
		sub.add("rollout", warning, fmt.Sprintf("run `trivet module deploy %s` to continue, or `trivet module rollback %[1]s`", sub.target),
			"paused in wave %d", last.GetWave()+1)
	case commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK:
		// A later change of the module, or a day, makes the rollback old news.
		if last.GetEndedAt() >= module.GetChangedAt() && f.since(last.GetEndedAt()) < day {
			sub.add("rollout", warning, "remove that cause, and deploy the module again", "rolled back: %.400s", last.GetMessage())
		}
	case commandv1.RolloutState_ROLLOUT_STATE_RUNNING, commandv1.RolloutState_ROLLOUT_STATE_PREFLIGHT:
		progress := last.GetWaveStartedAt()
		for i := range f.root.InstancesOf(sub.target) {
			if i.GetState() == deployer.ModuleInstanceState_SUCCEEDED {
				progress = max(progress, i.GetReportedAt())
			}
		}
		// A wave makes no progress while it bakes.
		if idle := f.since(progress); idle-stallTimeout > time.Duration(last.GetBakeTime()) {
			sub.add("rollout", critical, fmt.Sprintf("see `trivet module status %s`, or run `trivet module rollback %[1]s`", sub.target),
				"stuck in wave %d for %s", last.GetWave()+1, idle)
		}
	default:
	}
}

// checkAuthority checks the active issuing CA and the root that signed it.
func (f *facts) checkAuthority(out *findings) {
	cluster := out.aboutCluster()
	var issuers []*x509.Certificate
	for key := range f.root.Keys {
		if key.GetKind() == identity.KindIssuing && key.GetActive() {
			issuers = pki.ListCertificates(key.GetPublic())
		}
	}
	if len(issuers) == 0 {
		cluster.add("issuer", warning, "if this persists, run `trivet admin ca rotate --dir DIR` with the root key",
			"the cluster has no issuing CA, so it cannot issue or renew certificates")
		return
	}
	f.checkIssuer(cluster, issuers[0])
	for _, root := range pki.ListCertificates(f.rootPEM) {
		if issuers[0].CheckSignatureFrom(root) == nil {
			f.checkRoot(cluster, root.NotAfter)
			return
		}
	}
	cluster.add("root", critical, "append the root to the server's ca.crt and restart it",
		"%s does not trust the root of the issuing CA", f.local.GetServer().GetName())
}

// issuerNotice is how long before an issuing CA's own end date doctor warns.
const issuerNotice = 90 * 24 * time.Hour

func (f *facts) checkIssuer(sub subject, issuer *x509.Certificate) {
	const (
		lasting = "valid as long as the root"
		limited = lasting + ", but only until %s for older builds of trivet and for other programs, such as grpcurl"
	)
	end := formatTime(issuer.NotAfter)
	switch {
	case !pki.HasOwnExpiry(issuer):
		sub.add("issuer", healthy, "", lasting)
	case issuer.NotAfter.Sub(f.now) < issuerNotice:
		sub.add("issuer", warning, "run `trivet admin ca rotate --dir DIR` with the root key", limited, end)
	default:
		sub.add("issuer", healthy, "", limited, end)
	}
}

func (f *facts) checkRoot(sub subject, notAfter time.Time) {
	switch left := notAfter.Sub(f.now); {
	case left <= 0:
		sub.add("root", critical, pki.RootHint, "expired at %s", formatTime(notAfter))
	case left < rootCritical:
		sub.add("root", critical, pki.RootHint, "expires at %s", formatTime(notAfter))
	case left < pki.RootRenewal:
		sub.add("root", warning, pki.RootHint, "expires at %s", formatTime(notAfter))
	default:
		sub.add("root", healthy, "", "valid until %s", formatTime(notAfter))
	}
}
