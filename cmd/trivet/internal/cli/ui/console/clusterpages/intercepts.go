package clusterpages

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"trivet/cmd/trivet/internal/cli/status"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/auth/pki"
	"trivet/internal/http/httpfilter"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	"trivet/internal/slicesx"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// A scope is the namespace that lists cover, or empty for all.
type scope string

type workloadView struct {
	*console.Workload
	// Intercepts holds those of all users, one per port.
	Intercepts []*operatorv1.Intercept
}

func loadWorkload(r *console.Request) (any, error) {
	w, err := console.FindWorkload(r)
	if err != nil {
		return nil, err
	}
	req := &operatorv1.ListInterceptsRequest{Namespace: w.GetNamespace(), Workload: w.Ref, Traffic: true}
	resp, err := newAPI(r).ListIntercepts(r.Context(), req)
	sortIntercepts(resp.GetIntercepts())
	return workloadView{w, resp.GetIntercepts()}, err
}

type interceptsView struct {
	Scope scope
	List  console.List[*operatorv1.Intercept]
}

func (s scope) loadIntercepts(r *console.Request) (any, error) {
	intercepts, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Intercept, string, uint64, error) {
		resp, err := newAPI(r).ListIntercepts(r.Context(), &operatorv1.ListInterceptsRequest{Namespace: string(s), Page: p, Traffic: true})
		return resp.GetIntercepts(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	if err != nil {
		return nil, err
	}
	var workloads []*console.Workload
	if len(intercepts) > 0 {
		workloads, err = console.ListWorkloads(r, string(s))
	}
	for _, w := range slicesx.Filter(workloads, func(w *console.Workload) bool { return w.IsCutOff("") }) {
		isOfWorkload := func(i *operatorv1.Intercept) bool {
			return i.GetNamespace() == w.GetNamespace() && w.HasName(i.GetWorkload())
		}
		if slices.ContainsFunc(intercepts, isOfWorkload) {
			w.NoteStale(r)
		}
	}
	sortIntercepts(intercepts)
	return interceptsView{s, console.Paginate(r, intercepts, func(i *operatorv1.Intercept) string {
		return render.JoinFields(i.GetName(), i.GetNamespace(), i.GetWorkload(), i.GetClient(),
			describeOwner(i), describeFilter(i), describeIntercept(r, i).Text)
	})}, err
}

func sortIntercepts(intercepts []*operatorv1.Intercept) {
	slices.SortStableFunc(intercepts, func(a, b *operatorv1.Intercept) int {
		return cmp.Or(
			cmp.Compare(a.GetNamespace(), b.GetNamespace()),
			cmp.Compare(a.GetWorkload(), b.GetWorkload()),
			cmp.Compare(a.GetName(), b.GetName()),
		)
	})
}

func deleteIntercept(r *console.Request) (console.Result, error) {
	resp, err := newAPI(r).DeleteIntercept(r.Context(), &operatorv1.DeleteInterceptRequest{Id: r.FormValue("intercept")})
	if nodes := resp.GetDisconnectedNodes(); len(nodes) > 0 {
		err = render.PartialFailuref("deleted the intercept, but these nodes did not confirm and may still apply it: %s",
			strings.Join(nodes, ", "))
	}
	return console.Result{Message: "Deleted the intercept"}, err
}

var interceptTones = map[string]string{"active": "ok", "starting": "info", "partial": "warn", "disconnected": "warn"}

func describeIntercept(r *console.Request, i *operatorv1.Intercept) badge {
	if r.IsOutage() { // nothing records that it has ended
		return badge{"not known", "warn"}
	}
	state := status.DescribeIntercept(i)
	return badge{state, cmp.Or(interceptTones[state], "bad")}
}

// describeOwner prefers the certificate's name, because a client chooses its own.
func describeOwner(i *operatorv1.Intercept) string {
	if id, err := pki.ParseID(i.GetIdentity()); err == nil && !id.IsKubernetes() {
		return id.Name
	}
	return i.GetClient()
}

func describeFilter(i *operatorv1.Intercept) string {
	filter := httpfilter.ShapeOf(i.GetHeaderFilters(), i.GetPathFilters()).String()
	if i.GetCatch() != "" && filter != "" {
		return i.GetCatch() + ", " + filter
	}
	return i.GetCatch() + filter
}

func formatRate(perSecond float64) string {
	if perSecond > 0 && perSecond < 10 {
		return fmt.Sprintf("%.1f", perSecond)
	}
	return fmt.Sprintf("%.0f", perSecond)
}
