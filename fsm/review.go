package fsm

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// MaxPodReports is the number of pods whose state an intercept records.
	MaxPodReports = 1000
	// maxPodText bounds the message and the hint of a pod's report, in bytes.
	maxPodText = 400
)

// reviewIntercept records an agent's verdict on an intercept. A verdict either decides the
// disposition or concerns only its own pod. The verdicts of unrelated agents succeed without effect.
func (t *tx) reviewIntercept(op *commandv1.ReviewIntercept) *commandv1.Result {
	review := op.GetReview()
	session, ok := t.work.sessions.get(review.GetSessionId())
	if !ok || session.GetKind() != commandv1.SessionKind_SESSION_KIND_AGENT {
		return done()
	}
	if !t.mayActFor(session.GetIdentity()) {
		return sessionNotOwned(session.GetId())
	}
	row, ok := t.work.intercepts.get(review.GetId())
	if !ok {
		return reject(commandv1.Code_CODE_NOT_FOUND, ReasonInterceptNotFound,
			"Intercept with ID %q not found for this session", review.GetId())
	}
	agent := session.GetAgent()
	sameWorkload := agent.GetName() == row.GetSpec().GetWorkload() && agent.GetNamespace() == row.GetSpec().GetNamespace()
	if !sameWorkload || !Selects(row.GetSpec(), agent.GetPodName()) || t.work.listOutsideService(row.GetSpec())[session.GetId()] {
		return withIntercept(row)
	}
	// A review that does not decide the disposition changes only the report of its pod.
	if !t.work.decides(review, row, agent) {
		if pods, changed := withPodReport(row, agent, review); changed {
			row = edit(row)
			row.Pods = pods
			t.putIntercept(row)
		}
		return withIntercept(row)
	}
	if !isVerdict(review.GetDisposition()) {
		return invalid("%s is not a valid review disposition", DispositionName(review.GetDisposition()))
	}
	row = applyReview(row, session, review)
	row.PodIp = t.work.checkedPodIP(agent, row.GetPodIp())
	if res := firstRejection(t.checkMayHost(agent.GetNamespace(), row.GetPodIp()),
		checkSealedSize(op.GetSealedEnvironment()), t.checkSize("review", review, maxReviewBytes)); res != nil {
		return res
	}
	row.Message = stringsx.Truncate(row.GetMessage(), maxLine)
	row.SealedEnvironment = op.GetSealedEnvironment()
	row.Pods, _ = withPodReport(row, agent, review)
	t.putIntercept(row)
	return withIntercept(row)
}

// decides reports whether the review of agent sets the disposition of row.
func (r *Root) decides(review *commandv1.Review, row *commandv1.InterceptRow, agent *commandv1.AgentInfo) bool {
	if !reviewable(row) || review.GetPodOnly() {
		return false
	}
	if review.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE || !review.GetTracksPod() {
		return true
	}
	// One broken pod must not keep the other pods from serving.
	return !slices.ContainsFunc(r.WorkloadOf(row.GetSpec()).GetPods(), func(pod *commandv1.Pod) bool {
		state, _ := PodView(row, pod.GetUid())
		_, registered := r.Node(pod.GetNode())
		nodeInService := registered && !r.IsDrained(pod.GetNode())
		getsNodeAgent := ExpectsAgent(pod) && !pod.GetSidecar() && r.SandboxOf(pod) == ""
		servable := nodeInService && getsNodeAgent
		return servable && pod.GetUid() != agent.GetPodUid() && state == nodev1.PodState_POD_STATE_PENDING
	})
}

// withPodReport returns the pods of row with the verdict of review, and whether they
// have changed. It does not modify row.
func withPodReport(row *commandv1.InterceptRow, agent *commandv1.AgentInfo, review *commandv1.Review) ([]*commandv1.PodReport, bool) {
	report := &commandv1.PodReport{
		PodUid:      agent.GetPodUid(),
		Intercepted: review.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE,
	}
	// Any other review was overtaken by a change of the intercept.
	d, _ := AgentView(row)
	current := d == commandv1.Disposition_DISPOSITION_ACTIVE || (d == commandv1.Disposition_DISPOSITION_WAITING && !report.Intercepted)
	if !current || !review.GetTracksPod() {
		return row.GetPods(), false
	}
	if !report.Intercepted {
		report.Message, report.Hint = stringsx.Truncate(review.GetMessage(), maxPodText), stringsx.Truncate(review.GetHint(), maxPodText)
	}
	report.Bypassing = stringsx.Truncate(review.GetBypassing(), maxPodText)
	pods := slices.Clone(row.GetPods())
	switch i, found := findPodReport(row, agent.GetPodUid()); {
	case found && !proto.Equal(pods[i], report):
		pods[i] = report
		return pods, true
	case !found && len(pods) < MaxPodReports:
		return slices.Insert(pods, i, report), true
	default:
		return pods, false
	}
}

// forgetPods deletes the reports of the pods whose agents have left or restarted.
func (t *tx) forgetPods(row *commandv1.InterceptRow, lostAgents map[string]bool) {
	isLost := func(p *commandv1.PodReport) bool { return lostAgents[agentPrefix+p.GetPodUid()] }
	if len(lostAgents) > 0 && slices.ContainsFunc(row.GetPods(), isLost) {
		row = edit(row)
		row.Pods = slices.DeleteFunc(slices.Clone(row.GetPods()), isLost)
		t.putIntercept(row)
	}
}

func findPodReport(row *commandv1.InterceptRow, uid string) (int, bool) {
	return slices.BinarySearchFunc(row.GetPods(), uid, func(p *commandv1.PodReport, uid string) int {
		return strings.Compare(p.GetPodUid(), uid)
	})
}

// reviewable reports whether an intercept awaits a review. A rearming intercept
// does, even though it stays ACTIVE.
func reviewable(row *commandv1.InterceptRow) bool {
	switch row.GetDisposition() {
	case commandv1.Disposition_DISPOSITION_WAITING, commandv1.Disposition_DISPOSITION_NO_AGENT:
		return true
	}
	return rearming(row)
}

func rearming(row *commandv1.InterceptRow) bool {
	return row.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_REARMING &&
		ClaimsTraffic(row.GetDisposition())
}

// isVerdict reports whether an agent may set disposition d.
func isVerdict(d commandv1.Disposition) bool {
	switch d {
	case commandv1.Disposition_DISPOSITION_ACTIVE,
		commandv1.Disposition_DISPOSITION_NO_CLIENT,
		commandv1.Disposition_DISPOSITION_NO_AGENT,
		commandv1.Disposition_DISPOSITION_NO_MECHANISM,
		commandv1.Disposition_DISPOSITION_NO_PORTS,
		commandv1.Disposition_DISPOSITION_AGENT_ERROR,
		commandv1.Disposition_DISPOSITION_BAD_ARGS:
		return true
	}
	return false
}

func applyReview(
	row *commandv1.InterceptRow, session *commandv1.SessionRow,
	review *commandv1.Review,
) *commandv1.InterceptRow {
	row = edit(row)
	row.Disposition = review.GetDisposition()
	row.Message, row.Hint = review.GetMessage(), review.GetHint()
	row.PodIp = review.GetPodIp()
	row.SftpPort = review.GetSftpPort()
	row.FtpPort = review.GetFtpPort()
	row.MountPoint = review.GetMountPoint()
	row.MechanismArgsDesc = review.GetMechanismArgsDesc()
	row.Headers = review.GetHeaders()
	row.Metadata = review.GetMetadata()
	row.Environment, row.SealedEnvironment = review.GetEnvironment(), nil
	row.EnvironmentWarning, row.EnvironmentError = review.GetEnvironmentWarning(), review.GetEnvironmentError()
	row.Mounts = review.GetMounts()
	row.PodName = session.GetAgent().GetPodName()
	row.ApiPort = session.GetAgent().GetApiPort()
	row.AgentSessionId = ""
	if row.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE {
		row.AgentSessionId = session.GetId()
	}
	if row.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_REARMING {
		row.OwnerState = commandv1.OwnerState_OWNER_STATE_PRESENT
	}
	return row
}
