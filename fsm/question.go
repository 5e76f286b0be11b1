package fsm

import (
	"slices"

	"trivet/internal/module/modscope"
	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Limits on questions. Each costs a write every few seconds, and a connection to each of its nodes.
const (
	maxQuestions            = 256
	maxQuestionsPerIdentity = 16
	maxQuestionNodes        = 500
)

// Question returns a question by ID.
func (r *Root) Question(id string) (*commandv1.QuestionRow, bool) { return r.questions.get(id) }

// Questions yields all questions, by ID.
func (r *Root) Questions(yield func(*commandv1.QuestionRow) bool) { r.questions.all(yield) }

// putQuestion trusts the proposing server to have checked the caller's grants, some of which only Kubernetes knows.
func (t *tx) putQuestion(op *commandv1.PutQuestion) *commandv1.Result {
	if res := firstRejection(checkName("question ID", op.GetId()), checkName("module name", op.GetModule()),
		checkScope(op.GetScope())); res != nil {
		return res
	}
	if modscope.IsEmpty(op.GetScope()) || op.GetDuration() < 0 || op.GetDuration() > maxDuration {
		return invalid("a question needs a scope and a time limit")
	}
	row, exists := t.work.questions.get(op.GetId())
	switch {
	case exists && row.GetCreatedBy() != t.cmd.GetIdentity():
		return foreignQuestion(op.GetId())
	case exists:
		row, t.record = edit(row), recordNever
	case op.GetDuration() == 0:
		return reject(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonQuestionEnded, "question %q has ended", op.GetId())
	default:
		if res := t.checkRoomForQuestion(op); res != nil {
			return res
		}
		row = &commandv1.QuestionRow{
			Id: op.GetId(), Module: op.GetModule(), Params: op.GetParams(),
			CreatedBy: t.cmd.GetIdentity(), EndsAt: t.endAfter(op.GetDuration()),
		}
	}
	// A node stays after its last pod, whose final rows are still to come.
	row.Scope, row.Nodes, row.RenewedAt = copyScope(op.GetScope()), sortedSet(slices.Concat(row.GetNodes(), op.GetNodes())), t.now()
	if len(row.GetNodes()) > maxQuestionNodes {
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
			"the pods are on %d nodes, and a module that is not deployed runs on at most %d", len(row.GetNodes()), maxQuestionNodes),
			"select one pod or workload, or ask an operator to deploy the module")
	}
	put(t, &t.work.questions, row)
	return withQuestion(row)
}

func (t *tx) checkRoomForQuestion(op *commandv1.PutQuestion) *commandv1.Result {
	own := 0
	for row := range t.work.Questions {
		if row.GetCreatedBy() == t.cmd.GetIdentity() {
			own++
		}
	}
	const hint = "try again when one has ended"
	switch {
	case own >= maxQuestionsPerIdentity:
		return withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED, "you already watch %d modules that are not deployed", own), hint)
	case t.work.questions.rows.Len() >= maxQuestions:
		return withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED,
			"users already watch %d modules that are not deployed", maxQuestions), hint)
	}
	return t.checkSize("question", &commandv1.PutQuestion{Params: op.GetParams()}, maxNodeBytes)
}

func (t *tx) endQuestion(op *commandv1.EndQuestion) *commandv1.Result {
	row, ok := t.work.questions.get(op.GetId())
	if !ok {
		return done()
	}
	if row.GetCreatedBy() != t.cmd.GetIdentity() && t.operatorOnly("questions") != nil {
		return foreignQuestion(op.GetId())
	}
	if res := compareRevision("question", row.GetId(), row.GetModifyRevision(), op.SeenModifyRevision); res != nil {
		return res
	}
	drop(t, &t.work.questions, row.GetId())
	return withQuestion(row)
}

func foreignQuestion(id string) *commandv1.Result {
	return errorf(commandv1.Code_CODE_PERMISSION_DENIED, "question %q belongs to another user", stringsx.Truncate(id, maxText))
}

func withQuestion(row *commandv1.QuestionRow) *commandv1.Result {
	return &commandv1.Result{Row: &commandv1.Result_Question{Question: row}}
}
