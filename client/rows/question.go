package rows

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/errs"
	"trivet/internal/notify"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	"trivet/internal/timing/retry"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset"
)

const (
	// renewInterval is the time between renewals, and so the longest until a new pod's node is asked.
	renewInterval = 500 * time.Millisecond
	// renewTimeout leaves time for more attempts within the lease of 15 seconds.
	renewTimeout = 5 * time.Second
	// endTimeout limits the delay of a return. If the servers miss the end, the lease expires.
	endTimeout = 2 * time.Second
)

// A question is a module that runs for one watch.
type question struct {
	api     modulesvc.ModulesClient
	req     *modulev1.AskRequest
	latest  atomic.Pointer[modulev1.AskResponse]
	changed notify.Signal
	// reported belongs to report.
	reported *modulev1.AskResponse
}

// ask starts the module of req, or returns nil if the nodes have its rows already or cannot start it.
func (r *Reader) ask(ctx context.Context, req WatchRequest) (*question, error) {
	q := &question{api: modulesvc.NewModulesClient(r.Pool), req: &modulev1.AskRequest{
		Id: uuid.NewString(), Module: rowset.ModuleOf(req.Module), Params: req.Params, Duration: durationpb.New(req.Duration),
		Namespace: rowfilter.Required(req.Conditions, rowset.ColumnNamespace),
		Workload:  rowfilter.Required(req.Conditions, rowset.ColumnWorkload),
		Pod:       rowfilter.Required(req.Conditions, rowset.ColumnPod),
	}}
	hasParams := len(req.Params) > 0
	if q.req.GetNamespace()+q.req.GetWorkload()+q.req.GetPod() == "" && !hasParams {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, managerTimeout)
	defer cancel()
	resp, err := q.api.Ask(ctx, q.req)
	if errs.Code(err) == codes.Unimplemented && !hasParams {
		return nil, nil // the server has yet to be upgraded
	}
	if resp.GetQuestion() == nil {
		return nil, err
	}
	q.req.Renew = true
	q.latest.Store(resp)
	return q, nil
}

// id returns "" for a nil question.
func (q *question) id() string {
	if q == nil {
		return ""
	}
	return q.req.GetId()
}

// renew keeps the question alive until ctx is done, or it ends. It waits for no reader.
func (q *question) renew(ctx context.Context) error {
	for {
		if err := retry.Sleep(ctx, renewInterval); err != nil {
			return err
		}
		attempt, cancel := context.WithTimeout(ctx, renewTimeout)
		resp, err := q.api.Ask(attempt, q.req)
		cancel()
		switch {
		case err == nil:
			if isNews(q.latest.Swap(resp), resp) {
				q.changed.Broadcast()
			}
		case errs.Reason(err) == rowproto.ReasonQuestionEnded:
			return q.explainEnd()
		case isPermanent(err) && errs.Code(err) != codes.Unimplemented, errs.Code(err) == codes.FailedPrecondition:
			return err
		}
	}
}

func isNews(before, after *modulev1.AskResponse) bool {
	return before == nil || before.GetOmission() != after.GetOmission() ||
		!slices.Equal(before.GetQuestion().GetNodes(), after.GetQuestion().GetNodes())
}

func (q *question) explainEnd() error {
	const clockError = 5 * time.Second
	module := q.req.GetModule()
	if time.Until(q.latest.Load().GetQuestion().GetEndTime().AsTime()) < clockError {
		return errs.New(codes.FailedPrecondition, rowproto.ReasonQuestionEnded, "module %s has reached its time limit", module).
			WithHint("watch it again, or ask an operator to deploy it")
	}
	return errs.New(codes.FailedPrecondition, rowproto.ReasonQuestionEnded,
		"module %s was stopped, by an operator or because the servers had not heard from this machine", module).WithHint("watch it again")
}

// report emits an event if the question has changed since the previous call.
func (q *question) report(emit func(Event)) {
	if latest := q.latest.Load(); isNews(q.reported, latest) {
		q.reported = latest
		emit(Event{Question: latest.GetQuestion(), Omission: latest.GetOmission()})
	}
}

// selectNodes narrows a result of [Reader.listNodes] to the question's nodes. It may have none yet.
func (q *question) selectNodes(nodes []*operatorv1.Node, err error) ([]*operatorv1.Node, error) {
	asked := q.latest.Load().GetQuestion().GetNodes()
	if len(asked) == 0 && errs.Code(err) == codes.NotFound {
		return nil, nil
	}
	return slices.DeleteFunc(nodes, func(n *operatorv1.Node) bool { return !slices.Contains(asked, n.GetName()) }), err
}

func (q *question) end(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	_, _ = q.api.EndQuestion(ctx, &modulev1.EndQuestionRequest{Id: q.id()}) // see endTimeout
}
