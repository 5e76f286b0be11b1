package fsm

import (
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// reviewIntercept records an agent's verdict on a waiting intercept. The first
// verdict wins. Later ones, and those of unrelated agents, succeed without effect.
func (t *tx) reviewIntercept(op *commandv1.ReviewIntercept) *commandv1.Result {
	review := op.GetReview()
	session, ok := t.work.sessions.get(review.GetSession().GetSessionId())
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
	if agent.GetName() != row.GetSpec().GetAgent() ||
		agent.GetNamespace() != row.GetSpec().GetNamespace() || !reviewable(row) {
		return withIntercept(row)
	}
	if !isVerdict(review.GetDisposition()) {
		return invalid("%v is not a valid review disposition", review.GetDisposition())
	}
	row = applyReview(row, session, review)
	row.PodIp = t.work.checkedPodIP(agent, row.GetPodIp())
	if res := firstRejection(t.checkMayHost(agent.GetNamespace(), row.GetPodIp()),
		checkSealedSize(op.GetSealedEnvironment()), t.checkSize("review", review, maxReviewBytes)); res != nil {
		return res
	}
	row.Message = truncate(row.GetMessage(), maxLine)
	row.SealedEnvironment = op.GetSealedEnvironment()
	t.putIntercept(row)
	return withIntercept(row)
}

// reviewable reports whether an intercept awaits a review. A rearming intercept
// does, even though it stays ACTIVE.
func reviewable(row *commandv1.InterceptRow) bool {
	switch row.GetDisposition() {
	case manager.InterceptDispositionType_WAITING, manager.InterceptDispositionType_NO_AGENT:
		return true
	}
	return rearming(row)
}

func rearming(row *commandv1.InterceptRow) bool {
	return row.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_REARMING &&
		claimsTraffic(row.GetDisposition())
}

// isVerdict reports whether an agent may set disposition d.
func isVerdict(d manager.InterceptDispositionType) bool {
	switch d {
	case manager.InterceptDispositionType_ACTIVE,
		manager.InterceptDispositionType_NO_CLIENT,
		manager.InterceptDispositionType_NO_AGENT,
		manager.InterceptDispositionType_NO_MECHANISM,
		manager.InterceptDispositionType_NO_PORTS,
		manager.InterceptDispositionType_AGENT_ERROR,
		manager.InterceptDispositionType_BAD_ARGS:
		return true
	}
	return false
}

func applyReview(
	row *commandv1.InterceptRow, session *commandv1.SessionRow,
	review *manager.ReviewInterceptRequest,
) *commandv1.InterceptRow {
	row = edit(row)
	row.Disposition = review.GetDisposition()
	row.Message = review.GetMessage()
	row.PodIp = review.GetPodIp()
	row.SftpPort = review.GetSftpPort()
	row.FtpPort = review.GetFtpPort()
	row.MountPoint = review.GetMountPoint()
	row.MechanismArgsDesc = review.GetMechanismArgsDesc()
	row.Headers = review.GetHeaders()
	row.Metadata = review.GetMetadata()
	row.Environment, row.SealedEnvironment = review.GetEnvironment(), nil
	row.Mounts = review.GetMounts()
	row.PodName = session.GetAgent().GetPodName()
	row.ApiPort = session.GetAgent().GetApiPort()
	row.AgentSessionId = ""
	if row.GetDisposition() == manager.InterceptDispositionType_ACTIVE {
		row.AgentSessionId = session.GetId()
	}
	if row.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_REARMING {
		row.OwnerState = commandv1.OwnerState_OWNER_STATE_PRESENT
	}
	return row
}
