package status

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/internal/output/nodeview"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// explainOptions describes the request of "trivet status WORKLOAD".
type explainOptions struct {
	workload, method, route string
	headers                 []string
}

func (o *explainOptions) run(ctx context.Context, a *cli.App) error {
	req, err := intercept.ParseRequest(o.method, cmp.Or(o.route, "/"), o.headers)
	if err != nil {
		return err
	}
	c, err := a.Context()
	if err != nil {
		return err
	}
	pool, err := a.Dial(ctx)
	if err != nil {
		return err
	}
	defer pool.Close()
	list, err := listRoutes(ctx, pool, c.Namespace, o.workload)
	if err != nil {
		return err
	}
	requests := []namedRequest{{"the request", req}}
	// Without headers, the usual question is whether the user's own requests arrive, and only those.
	if len(o.headers) == 0 {
		key, err := c.Key(ctx)
		if err != nil {
			return err
		}
		keyed := *req
		keyed.Fields = []http1.Field{{Name: []byte("baggage"), Value: []byte(httpfilter.KeyName + "=" + key)}}
		requests = []namedRequest{{"a request with your key (" + key + ")", &keyed}, {"a request without your key", req}}
	}
	view := explain(list, requests)
	return render.Object(a.Printer(), view, func(w io.Writer) error { return view.print(a, w) })
}

type namedRequest struct {
	name string
	*http1.Request
}

func explain(list *operatorv1.ListInterceptsResponse, requests []namedRequest) explanation {
	view, groups := explanation{Ports: []routeView{}, Unserved: nodeview.DescribeUnserved(list.GetUnserved())}, groupPods(list)
	for _, group := range groups {
		byPort := groupByTCPPort(group.intercepts)
		for _, port := range slices.Sorted(maps.Keys(byPort)) {
			for _, req := range requests {
				route := explainRoute(port, byPort[port], req)
				if len(groups) > 1 {
					route.Pods = group.name
				}
				view.Ports = append(view.Ports, route)
			}
		}
		if len(byPort) == 0 {
			view.NotIntercepted = append(view.NotIntercepted, group.name)
		}
	}
	return view
}

func groupByTCPPort(intercepts []*operatorv1.Intercept) map[int32][]*operatorv1.Intercept {
	byPort := map[int32][]*operatorv1.Intercept{}
	for _, i := range intercepts {
		port := i.GetContainerPort()
		if !strings.EqualFold(i.GetProtocol(), "UDP") {
			byPort[port] = append(byPort[port], i)
		}
	}
	return byPort
}

// A podGroup is a set of pods to which the same intercepts apply.
type podGroup struct {
	name       string
	intercepts []*operatorv1.Intercept
}

// nameScope returns the pods to which an intercept is limited, or "" for all of its workload.
func nameScope(i *operatorv1.Intercept) string {
	switch {
	case i.GetOnlyPod() != "":
		return "pod " + i.GetOnlyPod()
	case i.GetOnlyService() != "":
		return "the pods behind svc/" + i.GetOnlyService()
	}
	return ""
}

// groupPods returns a group for each pod or Service with intercepts of its own, and one for the remaining pods of each workload.
func groupPods(list *operatorv1.ListInterceptsResponse) (groups []podGroup) {
	for _, workload := range list.GetWorkloads() {
		listFor := func(scope string) []*operatorv1.Intercept {
			return slices.DeleteFunc(slices.Clone(list.GetIntercepts()), func(i *operatorv1.Intercept) bool {
				return i.GetWorkload() != workload || cmp.Or(nameScope(i), scope) != scope
			})
		}
		scopes, rest := map[string]bool{}, "workload "+workload
		for _, i := range list.GetIntercepts() {
			if i.GetWorkload() == workload && nameScope(i) != "" {
				scopes[nameScope(i)], rest = true, "any other pod of "+workload
			}
		}
		for _, scope := range slices.Sorted(maps.Keys(scopes)) {
			groups = append(groups, podGroup{scope, listFor(scope)})
		}
		groups = append(groups, podGroup{rest, listFor("")})
	}
	return groups
}

// explanation is the output of "trivet status WORKLOAD".
type explanation struct {
	Ports []routeView `json:"ports"`
	// NotIntercepted describes the pods that have none of the routes in Ports.
	NotIntercepted []string `json:"notIntercepted,omitempty"`
	// Unserved describes the pods that trivet cannot serve, to which Ports does not apply.
	Unserved string `json:"unserved,omitempty"`
}

type routeView struct {
	// Pods describes the pods that have this route, unless that is all of them.
	Pods        string     `json:"pods,omitempty"`
	Port        int32      `json:"port"`
	Request     string     `json:"request"`
	Destination string     `json:"destination"`
	Rules       []ruleView `json:"rules"`
	// Bypassing describes the connections on which the request would miss the intercepts.
	Bypassing []string `json:"bypassing,omitempty"`
	// Links lead a browser to the destination, if that is the user's intercept with a key.
	httpfilter.Links
}

type ruleView struct {
	Intercept string `json:"intercept"`
	Client    string `json:"client"`
	Filter    string `json:"filter,omitempty"`
	// Receives is set if the intercept gets the request or a copy.
	Receives bool   `json:"receives"`
	Result   string `json:"result"`
}

// explainRoute tries the intercepts of one port, given in ID order, as a node would.
func explainRoute(port int32, intercepts []*operatorv1.Intercept, req namedRequest) routeView {
	slices.SortStableFunc(intercepts, func(a, b *operatorv1.Intercept) int { return shapeOf(a).Compare(shapeOf(b)) })
	route, taken := routeView{Port: port, Request: req.name, Destination: "the application"}, false
	for _, i := range intercepts {
		v := viewIntercept(i)
		rule := ruleView{Intercept: v.Name, Client: v.Client, Filter: v.traffic()}
		switch filter, err := httpfilter.Parse(i.GetHeaderFilters(), i.GetPathFilters()); {
		case err != nil:
			rule.Result = err.Error()
		case !filter.Match(req.Request):
			rule.Result = filter.Explain(req.Request)
		case v.Disposition != "ACTIVE":
			rule.Result = "matches, but is not active: " + v.state()
		case i.GetCatch() != "":
			rule.Result = "gets a copy if the outcome matches" + describeUnread(i)
		case i.GetWiretap():
			rule.Receives, rule.Result = true, "gets a copy"+describeUnread(i)
		case taken:
			rule.Result = "matches, but an earlier intercept takes the request"
		default:
			rule.Receives, rule.Result, taken = true, "takes the request", true
			route.Destination = fmt.Sprintf("intercept %s of %s", i.GetName(), i.GetClient())
			route.Links = v.Links
		}
		// The intercepts that take from a port report the same connections.
		if rule.Receives && !v.Wiretap && route.Bypassing == nil {
			route.Bypassing = i.GetBypassing()
		}
		route.Rules = append(route.Rules, rule)
	}
	return route
}

// describeUnread returns a clause about the connections whose requests a catch or a wiretap misses, or "".
func describeUnread(i *operatorv1.Intercept) string {
	if len(i.GetBypassing()) == 0 {
		return ""
	}
	return ", except on " + strings.Join(i.GetBypassing(), "; ")
}

var ruleColumns = []render.Column[ruleView]{
	{Name: "INTERCEPT", Value: func(r ruleView) string { return r.Intercept }},
	{Name: "CLIENT", Value: func(r ruleView) string { return r.Client }},
	{Name: "TAKES", Value: func(r ruleView) string { return r.Filter }},
	{Name: "RESULT", Value: func(r ruleView) string { return r.Result }},
}

func (v explanation) print(a *cli.App, w io.Writer) error {
	if v.Unserved != "" {
		fmt.Fprintln(w, render.Clean(v.Unserved))
	}
	for n, route := range v.Ports {
		where := fmt.Sprint("port ", route.Port)
		if route.Pods != "" {
			where += " of " + route.Pods
		}
		if n > 0 {
			fmt.Fprintln(w)
		}
		fmt.Fprintln(w, render.Clean(fmt.Sprintf("%s: %s goes to %s", where, route.Request, route.Destination)))
		for _, line := range intercept.DescribeLinks(route.Links) {
			fmt.Fprintln(w, " ", render.Clean(line))
		}
		for _, conns := range route.Bypassing {
			fmt.Fprintln(w, "  still with the application:", render.Clean(conns))
		}
		if err := render.List(a.Printer(), route.Rules, 0, "intercepts", ruleColumns); err != nil {
			return err
		}
	}
	for _, pods := range v.NotIntercepted {
		_, err := fmt.Fprintf(w, "%s: every request goes to the application, because no TCP port is intercepted\n", render.Clean(pods))
		if err != nil {
			return err
		}
	}
	return nil
}
